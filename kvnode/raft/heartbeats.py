"""Heartbeat and snapshot messages. Entries are replicated in `replication`.

A heartbeat names an entry that the follower has acknowledged as durable. A follower without this
entry was restarted from an older disk, and exits at once (P4).

Invariants, asserted:
 P3 No member acknowledges more than was sent: match <= last.
 P4 Entries that a member has acknowledged to the leader of a term stay in its log.
"""

from kvnode.base.integer_types import Index
from kvnode.raft import replication, transitions
from kvnode.raft.errors import LogLostError, MessageError
from kvnode.raft.progress import REPLICATE, SNAPSHOT, Progress
from kvnode.raft.state import RaftState
from kvnode.raft.types import APPEND_RESPONSE, HEARTBEAT_RESPONSE, NUMBER_MAX, Message

# The leader's side.


def on_heartbeat_response(r: RaftState, message: Message) -> None:
    """Mark the follower as active, and resend what may have been lost."""
    progress = r.progress[message.sender]
    progress.on_response(message.commit)
    progress.is_stalled = message.reject
    if message.index > progress.match:
        _raise_match(r, message, progress)
    if progress.start_loss_check(r.now, r.log.last_index):
        # If the flow-control window is full, this APPEND is empty. Its rejection reveals losses.
        replication.send_append(r, message.sender, progress)
    if r.transferee == message.sender:
        # A new voter ignores a TIMEOUT_NOW that overtakes the commit of its promotion.
        replication.maybe_send_timeout_now(r)


def _raise_match(r: RaftState, message: Message, progress: Progress) -> None:
    """Record entries that a follower has, but whose acknowledgements were lost or are delayed.

    The leader may have compacted these entries, and the follower would refuse a snapshot of them.
    They are already committed, so the commit index does not move.
    """
    if message.index > r.log.last_index:
        raise MessageError(f"P3: {message.sender} has {message.index}, never sent")
    progress.maybe_update(message.index)
    if progress.state == REPLICATE:
        progress.free_window(message.index)
    elif progress.state == SNAPSHOT and progress.match + 1 >= r.log.storage.first_index:
        progress.become_probe()
        progress.become_replicate()


# The follower's side.


def on_heartbeat(r: RaftState, message: Message) -> None:
    """Respond at once, without waiting for the disk."""
    if message.commit > r.log.committed:
        if not r.log.matches(message.commit, message.commit_term):
            raise LogLostError(
                f"this member acknowledged entry {message.commit} of term {message.commit_term},"
                f" but its Raft log ends at {r.log.last_index} and does not contain that entry:"
                " the data directory is stale; remove the member and add it again"
            )
        replication.commit_to(r, message.commit)
    # Only committed entries are sure to match the leader's log, so the response acknowledges no
    # others. A member in quarantine has a corrupt database, and acknowledges none.
    index = Index(0) if r.in_quarantine else min(r.log.committed, r.log.persisted)
    r.send(
        Message(
            HEARTBEAT_RESPONSE,
            message.sender,
            r.id,
            r.term,
            index,
            commit=r.durable_commit,
            reject=r.muted,
            context=message.context,
        )
    )


def on_snapshot(r: RaftState, message: Message) -> None:
    """Install a snapshot, unless the log already covers it."""
    snapshot = message.snapshot
    if snapshot is None or snapshot.term > message.term or snapshot.index > NUMBER_MAX:
        raise MessageError(f"SNAPSHOT from {message.sender} without a valid snapshot")
    if snapshot.index <= r.log.committed or r.id not in snapshot.configuration.members():
        replication.acknowledge(r, message.sender, r.log.committed)
    elif r.log.matches(snapshot.index, snapshot.term):
        replication.commit_to(r, snapshot.index)
        replication.acknowledge(r, message.sender, snapshot.index)
    else:
        r.log.restore(snapshot)
        transitions.set_configuration(r, snapshot.configuration, snapshot.configuration_index)
        r.send_after_persist(Message(APPEND_RESPONSE, message.sender, r.id, r.term, snapshot.index))
