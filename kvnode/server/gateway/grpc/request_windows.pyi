from kvnode.server.gateway.memory.accounts import AccountHolder

class RequestWindows:
    def __init__(self, holder: AccountHolder) -> None: ...
