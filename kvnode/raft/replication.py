"""Log replication: the path of every entry from proposal to commit, on leaders and followers.

The leader probes a follower with single APPENDs until their logs match. It then sends ahead, up to
a flow-control window of unacknowledged APPENDs (`progress`).

A proposal only appends to the log. APPENDs are built for each Ready, so all proposals of a turn
share one message per follower, which is sent in parallel with the leader's own write. Finding where
two logs diverge takes one round trip per term, not per entry. A rejection names the follower's last
entry that could be in the leader's log, and the leader continues from its own last entry that could
be in the follower's (`RaftLog.last_not_above`).

Invariants, asserted:
 P3 No member acknowledges more than was sent: match <= last.
 R4 A leader commits by counting replicas only if the entry at the quorum's index is of its term.
"""

from collections.abc import Sequence

from kvnode.base.integer_types import Index, MemberID, Term
from kvnode.raft import reads, transitions
from kvnode.raft.configuration import apply_change
from kvnode.raft.errors import LogCompactedError, MessageError, OverloadedError, TransferringError
from kvnode.raft.progress import PROBE, REPLICATE, SNAPSHOT, Progress
from kvnode.raft.quorum import majority_value
from kvnode.raft.state import RaftState
from kvnode.raft.types import (
    APPEND,
    APPEND_RESPONSE,
    CONTEXT_COMMIT,
    ENTRY_NORMAL,
    LEADER,
    NO_MEMBER,
    TIMEOUT_NOW,
    Entry,
    Message,
    data_bytes,
)

# The leader appends and sends.


def append(r: RaftState, data: bytes) -> tuple[Index, Term]:
    """Append a proposal to the leader's log, or raise ProposalRefusedError."""
    if r.transferee or not r.is_voter():
        raise TransferringError(f"leadership is going to member {r.transferee}")
    size = len(data)
    if r.uncommitted_bytes and r.uncommitted_bytes + size > r.config.uncommitted_bytes_max:
        raise OverloadedError(f"{r.uncommitted_bytes} bytes are appended and not committed")
    index = r.log.append_own(r.term, ENTRY_NORMAL, data)
    r.uncommitted.append((index, size))
    r.uncommitted_bytes += size
    return index, r.term


def replicate(r: RaftState) -> bool:
    """Send every follower the entries it lacks, as far as its window allows.

    A new commit index travels with those entries. If there are none, it gets an APPEND of its own.
    Return whether all followers are in the state REPLICATE.
    """
    last = r.log.last_index
    all_replicate = True
    for member, progress in r.progress.items():
        if progress.state != REPLICATE:
            all_replicate = False
        if progress.state == SNAPSHOT:
            continue
        while not progress.paused and (progress.next <= last or progress.state == PROBE):
            if not send_append(r, member, progress):
                break
        if progress.lacks_commit(r.log.committed):
            send_append(r, member, progress, CONTEXT_COMMIT)
    return all_replicate


def send_append(r: RaftState, member: MemberID, progress: Progress, context: int = 0) -> bool:
    """Send one APPEND, and return whether it carried entries.

    It is empty if the window is full or there are no new entries. If the entries have been
    compacted, a snapshot is requested instead. A probe is repeated until it is answered, which
    takes long on a slow link. So it carries no entry but the empty one that starts the term.
    """
    log = r.log
    previous = Index(progress.next - 1)
    entries: Sequence[Entry] = ()
    try:
        log_term = log.term(previous)
        if progress.state == REPLICATE:
            if progress.next <= log.last_index and not progress.window_full():
                entries = log.entries(progress.next, r.config.message_bytes_max)
        elif progress.next == r.term_first_index:
            entries = log.entries(progress.next, max_bytes=0)[:1]
        elif progress.next < min(log.tail_first, log.storage.first_index):
            raise LogCompactedError(f"entry {progress.next} is no longer in the log")
    except LogCompactedError:
        # An unresponsive member would not receive the snapshot either.
        if progress.recent_active:
            progress.become_snapshot()
            r.snapshot_requests.append(member)
        return False
    r.send(
        Message(
            APPEND,
            member,
            r.id,
            r.term,
            previous,
            log_term,
            log.committed,
            entries,
            context=0 if entries else context,
        )
    )
    progress.on_append_sent(len(entries), data_bytes(entries))
    progress.on_commit_sent(log.committed)
    return bool(entries)


# A follower appends and acknowledges.


def check_append(message: Message) -> None:
    """Raise MessageError unless the entries follow (index, log_term) and have valid terms."""
    index, term = message.index, message.log_term
    for entry in message.entries:
        if entry.index != index + 1 or entry.term < term:
            raise MessageError(f"APPEND from {message.sender}: entry {entry.index} out of order")
        index, term = entry.index, entry.term
    if term > message.term:
        raise MessageError(f"APPEND from {message.sender}: entry newer than its term")


def on_append(r: RaftState, message: Message) -> None:
    """Append the entries, and acknowledge them once they are durable (R5).

    A CONTEXT_COMMIT message gets a response only if it does not match the log. With single writes
    there is one such message per entry, so responses would double the leader's work.
    """
    if r.in_quarantine:
        return
    log = r.log
    last = message.index
    if last < log.committed:
        acknowledge(r, message.sender, log.committed)
    elif log.matches(last, message.log_term):
        if message.entries:
            log.append_from(message.entries)
            last = message.entries[-1].index
        if message.commit > log.committed and last > log.committed:
            commit_to(r, min(message.commit, last))
        if message.context != CONTEXT_COMMIT:
            acknowledge(r, message.sender, last)
    else:
        hint, term = log.last_not_above(last, message.log_term)
        r.send_to(
            message.sender, APPEND_RESPONSE, index=last, log_term=term, reject=True, hint=hint
        )


def acknowledge(r: RaftState, leader: MemberID, index: Index) -> None:
    """Acknowledge the entries up to `index` as soon as they are durable."""
    response = Message(APPEND_RESPONSE, leader, r.id, r.term, index, commit=r.durable_commit)
    if index <= r.log.persisted:
        r.send(response)
    else:
        r.send_after_persist(response)


# The leader counts the responses.


def on_append_response(r: RaftState, message: Message) -> None:
    """Handle a follower's acknowledgement or rejection of an APPEND or a snapshot."""
    log = r.log
    member = message.sender
    index = message.index
    progress = r.progress[member]
    progress.on_response(message.commit)
    if message.reject:
        _on_rejection(r, message, progress)
        return
    if index > log.last_index:
        raise MessageError(f"P3: {member} acknowledged {index}, never sent")
    advanced = progress.maybe_update(index)
    answers_probe = progress.state == PROBE and progress.match == index
    if not advanced and not answers_probe:
        return
    if progress.state == REPLICATE:
        progress.free_window(index)
    elif progress.state == PROBE:
        progress.become_replicate()
    elif progress.match + 1 >= log.storage.first_index:
        progress.become_probe()
        progress.become_replicate()
    if advanced:
        maybe_commit(r)
        trim_tail(r)
    if r.transferee == member:
        maybe_send_timeout_now(r)


def maybe_send_timeout_now(r: RaftState) -> None:
    """Tell the transferee of a leadership transfer to campaign, if it has the whole log."""
    if r.progress[r.transferee].match == r.log.last_index:
        r.send_to(r.transferee, TIMEOUT_NOW)


def _on_rejection(r: RaftState, message: Message, progress: Progress) -> None:
    """Probe again at the last position where the two logs can match."""
    probe_at = message.hint
    if message.log_term:
        probe_at, _ = r.log.last_not_above(message.hint, message.log_term)
    if progress.maybe_decrease(message.index, probe_at):
        send_append(r, message.sender, progress)


def durable_on_quorum(r: RaftState) -> Index:
    """Return the highest index that is durable on a majority of the voters."""
    own = r.log.persisted
    if r.sole:
        return own
    voters = r.configuration.voters
    durable = [own if voter == r.id else r.progress[voter].match for voter in voters]
    return Index(majority_value(durable))


def maybe_commit(r: RaftState) -> None:
    """Commit the entries that are durable on a quorum. Repeat if that changes the quorum.

    An entry of an older term may still be replaced although a quorum has it (figure 8 of the Raft
    paper). So it commits only together with a later entry of this term (R4).
    """
    log = r.log
    while r.role == LEADER and log.committed < log.last_index:
        index = durable_on_quorum(r)
        if r.leaves_one_voter():  # that voter has to commit the change: see `membership`
            index = min(index, Index(log.changes[0][0] - 1))
        if index <= log.committed or log.term(index) != r.term:
            return
        assert index >= r.term_first_index, "R4: counted an older term's entry"
        commit_to(r, index)


# Every member commits.


def commit_to(r: RaftState, index: Index) -> None:
    """Raise the commit index, and enact the configuration changes that it covers."""
    log = r.log
    log.commit_to(index)
    while log.changes and log.changes[0][0] <= log.committed:
        _enact_next_change(r)
    while r.uncommitted and r.uncommitted[0][0] <= index:
        r.uncommitted_bytes -= r.uncommitted.popleft()[1]


def learn_commit(r: RaftState, message: Message) -> None:
    """Adopt the sender's commit index if this log contains the same entry."""
    if message.commit > r.log.committed and r.log.matches(message.commit, message.commit_term):
        commit_to(r, message.commit)


def _enact_next_change(r: RaftState) -> None:
    """Put a committed change into effect. `membership` has the rules."""
    index, change = r.log.changes.popleft()
    if index <= r.configuration_index:  # a snapshot has brought a newer configuration
        return
    was_sole = r.sole
    transitions.set_configuration(r, apply_change(r.configuration, change), index)
    if r.role == LEADER:
        if r.sole and not was_sole:
            r.sole_since = index
        for member, progress in r.progress.items():  # a removed member is still among these
            if progress.state != SNAPSHOT:
                send_append(r, member, progress)
        transitions.track_members(r)
        reads.finish_rounds(r)  # a leader that is now alone gets no more responses
        if r.transferee not in r.configuration.voters:
            r.transferee = NO_MEMBER


def trim_tail(r: RaftState) -> None:
    """Drop the durable entries from memory that no follower is about to need."""
    keep_after: int = r.log.persisted
    for progress in r.progress.values():
        if progress.match < keep_after and progress.state == REPLICATE:
            keep_after = progress.match
    r.log.trim(keep_after, r.config.tail_bytes_max)
