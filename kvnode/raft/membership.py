"""Proposing configuration changes. `replication.commit_to` enacts them.

A change takes effect on each member as soon as it is committed there, without waiting for the state
machine. Only one change is in flight at a time (R6). Its entry is sent and persisted together with
a commit index that covers the previous change, so a member with that entry is never two
configurations out of date.

The leader sends a removed member the commit index one last time. A removed or demoted leader keeps
leading, without counting itself, until a quorum of the others knows of the commit. It then asks the
best follower to campaign, and steps down. If it exits earlier, the others hold an election.

One of two voters can't win an election alone. So when two voters become one, the one that stays
must have the commit on its disk before the other learns of it, because the other then exits:
  - Only the voter that stays commits the change. If the leader is the one to leave, it replicates
    the entry and transfers its leadership (`leaves_one_voter`).
  - That voter neither sends nor applies the commit until it is durable (`must_sync_commit`).
"""

from kvnode.base.integer_types import Index, Term
from kvnode.raft.configuration import Change, ConfigurationChange, apply_change
from kvnode.raft.errors import ConfigurationRefusedError
from kvnode.raft.state import RaftState


def propose(r: RaftState, change: Change, context: bytes) -> tuple[Index, Term]:
    """Check a change and append it to the leader's log, or raise ConfigurationRefusedError."""
    if r.pending_configuration_index > r.log.committed:
        raise ConfigurationRefusedError(
            f"another change (or the tail of an older term) up to entry"
            f" {r.pending_configuration_index} is not committed yet"
        )
    if not r.term_committed():
        raise ConfigurationRefusedError("the leader has not committed an entry of its term yet")
    content = ConfigurationChange((change,), context)
    apply_change(r.configuration, content)  # raises if the change is not possible
    assert not r.log.changes, "R6: two changes in flight"
    index = r.log.append_change(r.term, content)
    r.pending_configuration_index = index
    return index, r.term
