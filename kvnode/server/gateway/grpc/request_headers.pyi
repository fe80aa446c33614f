from kvnode.server.gateway.grpc.call_input import CallInput

class RequestHeaders:
    def __init__(self, call_input: CallInput, size_max: int) -> None: ...
