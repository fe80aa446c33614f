from kvnode._core.raft.configuration import Configuration
from kvnode._core.raft.types import Entry, HardState, Message, ReadState, Snapshot, SoftState, Span
from kvnode.base.ids import Index, MemberID

class Ready:
    number: int
    needs_persist: bool
    hard_state: HardState | None
    configuration: tuple[Index, Configuration] | None
    snapshot: Snapshot | None
    entries: list[Entry]
    entry_bytes: int
    messages: list[Message]
    messages_after_persist: list[Message]
    committed: Span | None
    soft_state: SoftState | None
    read_states: list[ReadState]
    snapshot_requests: list[MemberID]
