from kvnode.base.ids import Index, MemberID
from kvnode.raft.configuration import Configuration
from kvnode.raft.types import Entry, HardState, Message, ReadState, Snapshot, SoftState, Span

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
