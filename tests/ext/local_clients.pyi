from collections.abc import Callable

from kvnode._core.gateway.proposer import Proposer
from kvnode._core.gateway.responses import ResponseWriter

class LocalClients(ResponseWriter):
    def send(
        self,
        proposer: Proposer,
        kind: int,
        body: bytes,
        user: int,
        session: int,
        sequence: int,
        done: Callable[[int, bool, bytes], None],
        is_wanted: Callable[[], bool] = ...,
    ) -> None: ...
