from typing import Final

from kvnode._core.storage.store import Store

def is_filtered(request: bytes) -> bool: ...

class RangeReader:
    revision: Final[int]
    compact_revision: Final[int]
    freed_revision: Final[int]
    applied_index: Final[int]
    applied_term: Final[int]
    auth_epoch: Final[int]
    def __init__(self, store: Store) -> None: ...
    def refresh(self) -> None: ...
    def close(self) -> None: ...
    def serve(
        self,
        kind: int,
        body: bytes,
        cluster_id: int = 0,
        member_id: int = 0,
        raft_term: int = 0,
    ) -> tuple[int, bytes]: ...
    def serve_all(self, kind: int, bodies: list[bytes]) -> None: ...
