from kvnode._core.http2.streams import Streams

class RequestHeaders:
    def __init__(self, streams: Streams, size_max: int) -> None: ...
