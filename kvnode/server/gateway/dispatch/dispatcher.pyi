from collections.abc import Buffer
from typing import Final

from kvnode.server.gateway.writes.proposer import Proposer
from kvnode.server.gateway.writes.write_scheduler import WriteScheduler

class Dispatcher:
    proposer: Final[Proposer]
    def __init__(
        self,
        scheduler: WriteScheduler,
        *,
        max_request_bytes: int,
        max_batch_bytes: int,
        max_txn_ops: int,
    ) -> None: ...
    def read(self, token: int, body: Buffer) -> None: ...
    def close(self, code: int, serializable: bool = True) -> None: ...
    def accept_requests(self) -> None: ...
