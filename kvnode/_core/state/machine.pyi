from collections.abc import Buffer
from typing import Final

from kvnode._core.storage.store import Store

class Machine:
    @property
    def audited(self) -> list[tuple[int, int, bytes, int, bytes, bytes]]: ...
    applied_index: Final[int]
    applied_term: Final[int]
    revision: Final[int]
    compact_revision: Final[int]
    auth_epoch: Final[int]
    freed_revision: Final[int]
    stored_bytes: Final[int]
    written_bytes: Final[int]
    work_done_bytes: Final[int]
    last_work: Final[int]
    last_largest_work: Final[int]
    last_outcome: Final[bytes]
    state_hash: Final[int]
    session_count: Final[int]
    outcome_bytes: Final[int]
    repeated_groups: Final[int]
    lease_events: Final[bytes]
    alarms: Final[list[tuple[int, int]]]
    quarantined: Final[list[int]]
    def __init__(
        self,
        store: Store,
        member_id: int,
        cluster_id: int,
        *,
        session_limits: tuple[int, int, int, int, int] = ...,
        format: int = ...,
        work_max: int = ...,
        block_max: int = ...,
        results_bytes_max: int = 0,
    ) -> None: ...
    def apply(
        self,
        entries: Buffer,
        respond: bool = True,
        members: bytes | None = None,
    ) -> list[tuple[int, bytes]]: ...
    def add_checksums(self, keys_max: int, work_max: int = 0) -> bool: ...
    def free_some(
        self, records_max: int, lowest_reading: int | None = None, work_max: int = 0
    ) -> bool: ...
    def check(self) -> None: ...
    def state_hashes(self) -> dict[int, int]: ...
    def lease_count(self) -> int: ...
    def used_bytes(self) -> int: ...
