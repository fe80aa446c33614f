"""Checks that an entry is durable on a majority of the voters before any member applies it.

A leader that commits too early loses a write only if the right members crash within the next
moment. Few seeds do that, so this check looks at the logs instead of waiting for the loss. It takes
the voters from the applied entries, because the leader's own list could be the bug.

A membership change takes effect when it commits. Say that entry 7 adds a fourth voter, and that two
of the three old voters have synced entries 7 to 9. The leader then commits all three in one step.
So a majority of the old voters is enough for entries 8 and 9, but not for entry 10.
"""

from typing import TYPE_CHECKING

from kvnode.raft.configuration import EMPTY, apply_change, decode_change
from kvnode.raft.ready import Ready
from kvnode.raft.types import ENTRY_CONFIGURATION, Entry
from tests.sim.effects import Effect

if TYPE_CHECKING:
    from tests.sim.member import Member
    from tests.sim.simulation import Simulation


def has_synced(member: Member, entry: Entry) -> bool:
    """Returns whether the entry is durable in the log of a member, which may be down."""
    if member.stale:  # The simulator has replaced its disk, so it may have lost what it synced.
        return True
    if not hasattr(member, "consensus"):  # It has never opened a log.
        return False
    return member.wal.durable_index >= entry.index and member.wal.term(entry.index) == entry.term


class Majorities:
    """Follows the voters of one run."""

    def __init__(self, sim: Simulation) -> None:
        self.sim = sim
        self.configuration = self.old_configuration = EMPTY
        self.committed_with_change = 0  # the last index that the old voters may have committed

    def on_ready(self, member: Member, ready: Ready) -> None:
        if ready.configuration is not None:
            self.committed_with_change = max(self.committed_with_change, member.node.log.committed)

    def on_first_apply(self, entry: Entry) -> None:
        """Call it once for each entry, in the order of the log."""
        if (
            self.configuration != EMPTY
        ):  # Each initial member writes and commits entry 1 on its own.
            self._check(entry)
        if entry.type == ENTRY_CONFIGURATION:
            self.old_configuration = self.configuration
            self.configuration = apply_change(self.configuration, decode_change(entry.data))
            if len(self.old_configuration.voters) > len(self.configuration.voters) == 1:
                self.sim.world.count(Effect.ONE_VOTER_LEFT)

    def _check(self, entry: Entry) -> None:
        synced = {member.id for member in self.sim.members.values() if has_synced(member, entry)}
        voter_sets = [self.configuration.voters]
        if entry.index <= self.committed_with_change:
            voter_sets.append(self.old_configuration.voters)
        if not any(2 * len(synced.intersection(voters)) > len(voters) for voters in voter_sets):
            raise self.sim.violated(
                f"entry {entry.index} is applied, but durable only on {sorted(synced)}, which is "
                f"no majority of {list(self.configuration.voters)}"
            )
