from kvnode.base.ids import Index

PROBE: int
REPLICATE: int
SNAPSHOT: int

class Progress:
    match: int
    next: int
    state: int
    paused: bool
    pending_snapshot: int
    recent_active: bool
    silent_checks: int
    sent_commit: int
    known_commit: int
    acked_round: int
    check_after: int
    window: list[tuple[int, int]]
    window_bytes: int
    window_messages_max: int
    window_bytes_max: int
    def __init__(
        self, next_index: int, window_messages_max: int, window_bytes_max: int
    ) -> None: ...
    def become_probe(self) -> None: ...
    def become_replicate(self) -> None: ...
    def become_snapshot(self) -> None: ...
    def maybe_update(self, index: int) -> bool: ...
    def maybe_decrease(self, rejected: int, probe_at: int) -> bool: ...
    def window_full(self) -> bool: ...
    def acknowledged(self, index: int) -> None: ...
    def keep_from(self) -> Index: ...
