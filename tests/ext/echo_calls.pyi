from kvnode._core.http2.calls import Calls, Methods

ECHO: int
CHAT: int
LONG: int
FLOOD: int
SHARED: int

class EchoMethods(Methods):
    log: list[tuple[str, int, int]] | None
    def __init__(self, calls: Calls, log: list[tuple[str, int, int]] | None = None) -> None: ...
