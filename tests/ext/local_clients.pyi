from collections.abc import Callable

from kvnode.server.gateway.dispatch.dispatcher import Dispatcher
from kvnode.server.gateway.responses.responses import ResponseWriter

class LocalClients(ResponseWriter):
    has_waited: bool
    def send(
        self,
        dispatcher: Dispatcher,
        kind: int,
        body: bytes,
        user: int,
        session: int,
        sequence: int,
        done: Callable[[int, bool, bytes], None],
        is_wanted: Callable[[], bool] = ...,
        on_read: Callable[[], object] = ...,
    ) -> None: ...
