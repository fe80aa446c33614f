from collections.abc import Callable

from kvnode.server.gateway.memory.accounts import AccountHolder

class RequestWindows:
    def __init__(self, holder: AccountHolder, request_write: Callable[[], object]) -> None: ...
    def on_granted(self, stream_id: int) -> None: ...
