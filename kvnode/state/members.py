"""The table of a cluster's members, which each committed configuration change updates.

It holds what Raft's configuration does not: names, URLs, which learners are promoted automatically,
and the ids of removed members. The applier stores the table in the database and applies each
change. Consensus and the gateways read it.

Invariants:
  1. The same changes in the same order give the same bytes (net/members).
  2. A removed id is never used again.
  3. Promoting or updating an unknown member changes nothing. Raft refuses such a change too.
  4. `format` never decreases. Only a change that names a format raises it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from kvnode.base.versions import FORMAT_FIRST
from kvnode.net.members import Member, decode_table, encode_members
from kvnode.raft.configuration import ChangeType, ConfigurationChange


class MemberTable(NamedTuple):
    """The members by id, the removed ids, and the format (0 until a new cluster has chosen it)."""

    members: Mapping[int, Member] = {}
    removed: frozenset[int] = frozenset()
    format: int = 0

    @classmethod
    def of(cls, members: Iterable[Member]) -> MemberTable:
        """Returns a new table with these members."""
        return cls({member.id: member for member in sorted(members)})

    @classmethod
    def decode(cls, data: bytes) -> MemberTable:
        """Inverse of `encode`; raises DecodeError only."""
        table = decode_table(data)
        return cls.of(table.members)._replace(removed=table.removed, format=table.format)

    @property
    def format_in_force(self) -> int:
        """The format that all members write (base/versions)."""
        return self.format or FORMAT_FIRST

    def encode(self) -> bytes:
        """Returns the table in its stored form."""
        return encode_members(self.members.values(), self.removed, self.format)

    def apply(self, change: ConfigurationChange) -> MemberTable:
        """Returns the table after a committed change, whose context describes its members."""
        context = decode_table(change.context)
        given = {row.id: row for row in context.members}
        members = dict(self.members)
        removed = set(self.removed)
        if change.replace:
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
            dict(sorted(members.items())), frozenset(removed), max(self.format, context.format)
        )

    def holder_of(self, peer_urls: Iterable[str], excluded: int = 0) -> Member | None:
        """Returns a member other than `excluded` that has one of these peer URLs."""
        wanted = set(peer_urls)
        for member in self.members.values():
            if member.id != excluded and wanted & set(member.peer_urls):
                return member
        return None

    def voters(self) -> list[Member]:
        """Returns the members that are not learners."""
        return [member for member in self.members.values() if not member.learner]
