"""The table of a cluster's members, which each committed configuration change updates.

It holds what Raft's configuration does not: names, URLs, which learners are promoted automatically,
the ids of removed members, the format and the store ID. The applier stores the table in the
database and applies each change. Consensus and the gateways read it.

The store ID exists because the cluster ID comes from flags, and so can't tell one store from all
others. Applying must not use randomness, so the leader draws the ID, and a configuration change
carries it.

Invariants:
  1. The same changes in the same order give the same bytes (net/members).
  2. A removed id is never used again.
  3. Promoting or updating an unknown member changes nothing. Raft refuses such a change too.
  4. `format` never decreases. Only a change that names a format raises it.
  5. A store ID stays until a recovery drops it. A restore starts with a new table, which has none.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from kvnode.base.connections.ports import canonical_urls
from kvnode.base.versions import FORMAT_FIRST, FORMAT_STORE_ID
from kvnode.net.members import Member, StoreID, decode_table, encode_members
from kvnode.raft.config import Randomness
from kvnode.raft.configuration import ChangeType, ConfigurationChange


class MemberTable(NamedTuple):
    """The members by id, the removed ids, and the format (0 until a new cluster has chosen it)."""

    members: Mapping[int, Member] = {}
    removed: frozenset[int] = frozenset()
    format: int = 0
    store_id: StoreID | None = None
    continues_etcd: bool = False
    """Whether the store has replaced an etcd in a live migration, and has no store ID yet.

    Its ID is then marked `from_upgrade`, so that its backups count as the continuation of etcd's.
    Only a live migration proves that etcd has stopped. After any other import, etcd may still run.
    """

    @classmethod
    def of(cls, members: Iterable[Member]) -> MemberTable:
        """Returns a new table with these members."""
        return cls({member.id: member for member in sorted(members)})

    @classmethod
    def decode(cls, data: bytes) -> MemberTable:
        """Inverse of `encode`; raises DecodeError only."""
        table = decode_table(data)
        return cls.of(table.members)._replace(
            removed=table.removed,
            format=table.format,
            store_id=table.store_id,
            continues_etcd=table.continues_etcd,
        )

    @property
    def format_in_force(self) -> int:
        """The format that all members write (base/versions)."""
        return self.format or FORMAT_FIRST

    @property
    def awaits_store_id(self) -> bool:
        """Whether the next change may bring an ID: the store is new, restored or recovered."""
        return self.store_id is None and (not self.format or self.format >= FORMAT_STORE_ID)

    def maybe_new_store_id(self, format: int, random: Randomness) -> StoreID | None:
        """Returns the ID that the next change must bring, if any. That change names `format`."""
        if self.store_id is not None or max(self.format, format) < FORMAT_STORE_ID:
            return None
        # A store that clients have known by its cluster ID alone is still the same store. That
        # holds after an upgrade or a live migration, but not for a new or restored store.
        has_served = self.continues_etcd or not self.awaits_store_id
        return StoreID(random.getrandbits(64) or 1, from_upgrade=has_served)

    def encode(self) -> bytes:
        """Returns the table in its stored form."""
        return encode_members(
            self.members.values(),
            self.removed,
            self.format,
            store_id=self.store_id,
            continues_etcd=self.continues_etcd,
        )

    def apply(self, change: ConfigurationChange) -> MemberTable:
        """Returns the table after a committed change, whose context describes its members."""
        context = decode_table(change.context)
        given = {row.id: row for row in context.members}
        members = dict(self.members)
        removed = set(self.removed)
        store_id = self.store_id or context.store_id
        # The change lists all members anew, as in a recovery from a lost quorum.
        if change.replace:
            store_id = None
            removed |= members.keys() - {member for _, member in change.changes}
            members.clear()
        for kind, member_id in change.changes:
            known = members.get(member_id) or self.members.get(member_id)
            if kind == ChangeType.REMOVE:
                members.pop(member_id, None)
                removed.add(member_id)
            elif kind in (ChangeType.ADD_VOTER, ChangeType.ADD_LEARNER):
                learner = kind == ChangeType.ADD_LEARNER
                row = given.get(member_id) or known or Member(member_id, "", ())
                members[member_id] = row._replace(learner=learner, promote=learner and row.promote)
            elif known is None:
                continue
            elif kind == ChangeType.PROMOTE:
                members[member_id] = known._replace(learner=False, promote=False)
            elif member_id in given:
                row = given[member_id]
                members[member_id] = row._replace(learner=known.learner, promote=known.promote)
        return MemberTable(
            dict(sorted(members.items())),
            frozenset(removed),
            max(self.format, context.format),
            store_id,
            continues_etcd=self.continues_etcd and not store_id and not change.replace,
        )

    def holder_of(self, peer_urls: Iterable[str], excluded: int = 0) -> Member | None:
        """Returns a member other than `excluded` that has one of these peer URLs, in any spelling.

        Applying an entry must not depend on this, because older versions compare the exact text.
        """
        wanted = canonical_urls(peer_urls)
        for member in self.members.values():
            if member.id != excluded and wanted & canonical_urls(member.peer_urls):
                return member
        return None

    def voters(self) -> list[Member]:
        """Returns the members that are not learners."""
        return [member for member in self.members.values() if not member.learner]
