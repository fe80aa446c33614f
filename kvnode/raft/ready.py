"""The work that Raft hands to its caller, and how it is collected from the state.

Raft does no I/O. It collects what is to be written, sent and applied into a Ready. Fields such as
`term_handed` hold what the earlier Readies have reported, so a difference from the current value is
new work.
"""

from dataclasses import dataclass

from kvnode.base.integer_types import Index, MemberID
from kvnode.base.tuples import new_tuple
from kvnode.raft.configuration import Configuration
from kvnode.raft.events import ElectionEvent
from kvnode.raft.log import PendingWrite
from kvnode.raft.state import RaftState
from kvnode.raft.types import (
    CommittedSpan,
    Entry,
    HardState,
    Message,
    ReadState,
    Snapshot,
    SoftState,
    data_bytes,
)


@dataclass(eq=False, repr=False)
class Ready:
    """Everything that the caller must do now, in the order given in `kvnode.raft`.

    With `needs_persist`, the Ready goes through the log's queue. Once it and all earlier ones are
    durable, the caller sends `messages_after_persist` and calls `on_persisted(number)`.
    """

    entries: list[Entry]
    entry_bytes: int  # of their data
    committed: CommittedSpan | None  # may be applied
    messages: list[Message]
    messages_after_persist: list[Message]
    read_states: list[ReadState]
    snapshot_requests: list[MemberID]  # members that need a snapshot from this one
    soft_state: SoftState | None = None
    hard_state: HardState | None = None
    configuration: tuple[Index, Configuration] | None = None
    snapshot: Snapshot | None = None  # to install before `entries`
    election_events: list[ElectionEvent] | None = None
    needs_persist: bool = False
    number: int = 0  # counts the Readies with needs_persist; else 0


def maybe_take(r: RaftState) -> Ready | None:
    """Hand out what has changed since the last Ready, or return None if nothing has."""
    if not _may_have_work(r):
        return None
    log = r.log
    reads = r.reads
    entries = log.take_unhanded()
    ready = Ready(
        entries,
        data_bytes(entries),
        None if r.must_sync_commit() else log.take_appliable(),
        r.messages,
        r.messages_after_persist,
        reads.answered,
        r.snapshot_requests,
    )
    # The Ready takes over even the empty lists, so that it never changes afterwards.
    r.messages = []
    r.messages_after_persist = []
    reads.answered = []
    r.snapshot_requests = []
    if r.election_events:
        ready.election_events, r.election_events = r.election_events, []
    _add_changed_state(r, ready)
    awaits_earlier_write = bool(ready.messages_after_persist and log.in_flight)
    if entries or ready.hard_state is not None or awaits_earlier_write:
        r.ready_number += 1
        ready.needs_persist = True
        ready.number = r.ready_number
        log.in_flight.append(
            PendingWrite(ready.number, log.handed, r.term, r.vote, r.commit_handed)
        )
        return ready
    if ready.messages_after_persist:  # everything is already durable
        ready.messages += ready.messages_after_persist
        ready.messages_after_persist = []
    has_work = (
        ready.committed
        or ready.messages
        or ready.soft_state
        or ready.read_states
        or ready.snapshot_requests
        or ready.election_events
    )
    return ready if has_work else None


def _may_have_work(r: RaftState) -> object:
    """Check cheaply whether a Ready may have content. The last one of each turn has none."""
    log = r.log
    return (
        log.handed != log.last_index
        or log.handed_applying < log.committed
        or r.messages
        or r.messages_after_persist
        or r.reads.answered
        or r.snapshot_requests
        or r.election_events
        or r.term != r.term_handed
        or r.vote != r.vote_handed
        or r.configuration_index != r.configuration_handed
        or log.snapshot is not r.snapshot_handed
        or r.leader != r.leader_handed
        or r.role != r.role_handed
    )


def _add_changed_state(r: RaftState, ready: Ready) -> None:
    """Add the state that has changed. A new commit index alone is not worth a write.

    After a crash, a member learns it again from the leader, or by committing an entry itself.
    """
    log = r.log
    if log.snapshot is not r.snapshot_handed:
        r.snapshot_handed = ready.snapshot = log.snapshot  # None once it is durable
    if r.configuration_index != r.configuration_handed or ready.snapshot is not None:
        r.configuration_handed = r.configuration_index
        ready.configuration = (r.configuration_index, r.configuration)
    must_save = r.term != r.term_handed or r.vote != r.vote_handed
    commit_joins_write = bool(ready.entries) and log.committed != r.commit_handed
    if must_save or commit_joins_write or ready.configuration is not None:
        r.term_handed = r.term
        r.vote_handed = r.vote
        r.commit_handed = log.committed
        ready.hard_state = new_tuple(HardState, (r.term, r.vote, log.committed))
    if r.leader != r.leader_handed or r.role != r.role_handed:
        r.leader_handed = r.leader
        r.role_handed = r.role
        ready.soft_state = SoftState(r.leader, r.role)
