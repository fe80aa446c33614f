"""The set of voters and learners, and changes to it, either single or joint.

A configuration is immutable. A change returns a new one or is refused with a reason.

Invariants, checked by `check`:
 C1 There is a voter, except in the empty configuration of a member that is still joining.
 C2 A member is in at most one of voters, learners and learners_next. An outgoing voter is never
    in learners.
 C3 learners_next (voters that become learners after the joint phase) is a subset of the outgoing
    voters. auto_leave is set only in a joint phase.
 C4 Ids are sorted, distinct and not 0, so equal configurations have equal encodings.

Bytes of a configuration (little-endian), version 1:
```
 0 u8  version = 1
 1 u8  flags      bit0 auto_leave
 2 u16 voters     4 u16 outgoing     6 u16 learners     8 u16 learners_next     (counts)
10 u16 zero
12 u64 ids, in that order
```
Voter 1 and learner 2: 01 00 0100 0000 0100 0000 0000 0100000000000000 0200000000000000.

Bytes of a change, version 1:
```
 0 u8  version = 1
 1 u8  transition  0 auto, 1 joint with automatic leave, 2 joint with explicit leave, 3 replace
 2 u16 count       0 with transition 0: leave the joint phase
 4 u32 context     length of the context in bytes
 8 count x { u8 type, 7 zero, u64 member }
.. context, opaque (a member's name and URLs)
```
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from enum import IntEnum
from typing import Final, NamedTuple

from kvnode._core.raft.errors import ConfigurationRefusedError
from kvnode.base.errors import DecodeError
from kvnode.base.ids import MemberID

_VERSION: Final = 1
_HEAD: Final = struct.Struct("<BBHHHHH")
_CHANGE_HEAD: Final = struct.Struct("<BBHI")
_CHANGE: Final = struct.Struct("<QQ")   # reading the type as u64 also checks its padding


class ChangeType(IntEnum):
    """The kinds of change to one member. The numbers are stored in the log."""

    ADD_VOTER = 1
    ADD_LEARNER = 2      # also demotes a voter
    REMOVE = 3
    UPDATE = 4           # only the context changes
    PROMOTE = 5          # learner to voter


class Transition(IntEnum):
    """How a change takes effect. AUTO uses a joint phase if it changes several members.

    REPLACE discards the old configuration without the agreement of its members. It can't be
    proposed. Recovery writes it into the log of a stopped member that has lost its quorum for good.
    Applying it also raises and compacts the revision (_core/state/machine).
    """

    AUTO = 0
    JOINT_AUTO_LEAVE = 1
    JOINT_EXPLICIT = 2
    REPLACE = 3


class Change(NamedTuple):
    """A change to one member."""

    type: ChangeType
    member: MemberID


class ConfigurationChange(NamedTuple):
    """The content of an ENTRY_CONFIGURATION. Empty `changes` leave the joint phase."""

    changes: tuple[Change, ...] = ()
    transition: Transition = Transition.AUTO
    context: bytes = b""


class Configuration(NamedTuple):
    """Members by role. `outgoing` holds the old voters during a joint phase."""

    voters: tuple[MemberID, ...]
    outgoing: tuple[MemberID, ...] = ()
    learners: tuple[MemberID, ...] = ()
    learners_next: tuple[MemberID, ...] = ()
    auto_leave: bool = False

    @property
    def joint(self) -> bool:
        return bool(self.outgoing)

    def members(self) -> tuple[MemberID, ...]:
        """Return the sorted ids of all members."""
        return _sorted({*self.voters, *self.outgoing, *self.learners})

    def all_voters(self) -> tuple[MemberID, ...]:
        """Return the sorted ids of the voters of both halves."""
        return _sorted({*self.voters, *self.outgoing}) if self.outgoing else self.voters


def _sorted(ids: Iterable[MemberID]) -> tuple[MemberID, ...]:
    return tuple(sorted(ids))


EMPTY: Final = Configuration(())


def check(configuration: Configuration) -> Configuration:
    """Return `configuration` if C1 to C4 hold, else raise ConfigurationRefusedError."""
    if configuration == EMPTY:
        return configuration
    voters, outgoing, learners, learners_next, auto_leave = configuration
    for ids in (voters, outgoing, learners, learners_next):
        if list(ids) != sorted(set(ids)) or 0 in ids:
            raise ConfigurationRefusedError(f"C4: ids are not sorted and distinct: {ids}")
    if not voters:
        raise ConfigurationRefusedError("C1: no voter would be left")
    if set(learners) & ({*voters, *outgoing}) or set(learners_next) & {*voters, *learners}:
        raise ConfigurationRefusedError(f"C2: a member has two roles: {configuration}")
    if not set(learners_next) <= set(outgoing) or (auto_leave and not outgoing):
        raise ConfigurationRefusedError(f"C3: joint parts without a joint phase: {configuration}")
    return configuration


def apply_change(configuration: Configuration, change: ConfigurationChange) -> Configuration:
    """Return the configuration after `change`, or raise ConfigurationRefusedError."""
    if change.transition == Transition.REPLACE:
        return _apply_each(EMPTY, change.changes)
    if not change.changes:
        if not configuration.joint:
            raise ConfigurationRefusedError("there is no joint phase to leave")
        learners = _sorted({*configuration.learners, *configuration.learners_next})
        return check(Configuration(configuration.voters, (), learners))
    if configuration.joint:
        raise ConfigurationRefusedError("the joint phase of an earlier change is not over")
    # The very first change creates the cluster, so there are no old voters who could agree.
    if configuration != EMPTY and (len(change.changes) > 1 or change.transition != Transition.AUTO):
        auto_leave = change.transition != Transition.JOINT_EXPLICIT
        configuration = configuration._replace(outgoing=configuration.voters, auto_leave=auto_leave)
    return _apply_each(configuration, change.changes)


def _apply_each(old: Configuration, changes: tuple[Change, ...]) -> Configuration:
    voters, learners = set(old.voters), set(old.learners)
    for kind, member in changes:
        _check_change(kind, member, member in voters, member in learners)
        if kind != ChangeType.UPDATE:
            voters.discard(member)
            learners.discard(member)
        if kind in (ChangeType.ADD_VOTER, ChangeType.PROMOTE):
            voters.add(member)
        elif kind == ChangeType.ADD_LEARNER:
            learners.add(member)
    if not voters:
        raise ConfigurationRefusedError("C1: no voter would be left")
    # A demoted voter keeps voting in the outgoing half until the joint phase ends.
    demoted = learners.intersection(old.outgoing)
    return check(old._replace(
        voters=_sorted(voters), learners=_sorted(learners - demoted), learners_next=_sorted(demoted)
    ))


def first_change(configuration: Configuration, context: bytes) -> ConfigurationChange:
    """Return the change that turns the empty configuration into this one, which is not joint."""
    changes = [Change(ChangeType.ADD_VOTER, member) for member in configuration.voters]
    changes += [Change(ChangeType.ADD_LEARNER, member) for member in configuration.learners]
    return ConfigurationChange(tuple(changes), Transition.AUTO, context)


def _check_change(kind: ChangeType, member: MemberID, is_voter: bool, is_learner: bool) -> None:
    if member == 0:
        raise ConfigurationRefusedError("0 is not a valid member id")
    if kind == ChangeType.ADD_VOTER and is_voter:
        raise ConfigurationRefusedError(f"member {member} is a voter already")
    if kind == ChangeType.ADD_VOTER and is_learner:
        raise ConfigurationRefusedError(f"member {member} is a learner: promote it")
    if kind == ChangeType.ADD_LEARNER and is_learner:
        raise ConfigurationRefusedError(f"member {member} is a learner already")
    if kind == ChangeType.PROMOTE and not is_learner:
        raise ConfigurationRefusedError(f"member {member} is not a learner")
    if kind in (ChangeType.REMOVE, ChangeType.UPDATE) and not (is_voter or is_learner):
        raise ConfigurationRefusedError(f"there is no member {member}")


def encode_configuration(configuration: Configuration) -> bytes:
    """Encode a configuration for the log or a snapshot."""
    parts = configuration[:4]
    head = _HEAD.pack(_VERSION, configuration.auto_leave, *map(len, parts), 0)
    ids = [member for part in parts for member in part]
    return head + struct.pack(f"<{len(ids)}Q", *ids)


def decode_configuration(data: bytes) -> Configuration:
    """Inverse of `encode_configuration`; raises DecodeError only."""
    if len(data) < _HEAD.size:
        raise DecodeError("configuration: too short")
    version, flags, *counts, zero = _HEAD.unpack_from(data)
    if version != _VERSION or flags > 1 or zero:
        raise DecodeError(f"configuration: unknown version {version} or flags {flags}")
    if len(data) != _HEAD.size + 8 * sum(counts):
        raise DecodeError("configuration: the length does not match the counts")
    ids = iter(struct.unpack_from(f"<{sum(counts)}Q", data, _HEAD.size))
    parts = [tuple(next(ids) for _ in range(count)) for count in counts]
    try:
        return check(Configuration(parts[0], parts[1], parts[2], parts[3], bool(flags)))
    except ConfigurationRefusedError as error:
        raise DecodeError(f"configuration: {error}") from error


def encode_change(change: ConfigurationChange) -> bytes:
    """Encode the data of an ENTRY_CONFIGURATION."""
    head = _CHANGE_HEAD.pack(_VERSION, change.transition, len(change.changes), len(change.context))
    return head + b"".join(_CHANGE.pack(*item) for item in change.changes) + change.context


def is_replacement(data: bytes) -> bool:
    """Return whether the data of an ENTRY_CONFIGURATION has the transition REPLACE."""
    return data[:2] == bytes((_VERSION, Transition.REPLACE))


def decode_change(data: bytes) -> ConfigurationChange:
    """Inverse of `encode_change`; raises DecodeError only."""
    if len(data) < _CHANGE_HEAD.size:
        raise DecodeError("configuration change: too short")
    version, transition, count, context_bytes = _CHANGE_HEAD.unpack_from(data)
    if version != _VERSION:
        raise DecodeError(f"configuration change: unknown version {version}")
    context_at = _CHANGE_HEAD.size + _CHANGE.size * count
    if len(data) != context_at + context_bytes:
        raise DecodeError("configuration change: the length does not match the counts")
    try:
        changes = tuple(
            Change(ChangeType(kind), MemberID(member))
            for kind, member in _CHANGE.iter_unpack(data[_CHANGE_HEAD.size : context_at])
        )
        return ConfigurationChange(changes, Transition(transition), bytes(data[context_at:]))
    except ValueError as error:
        raise DecodeError(f"configuration change: {error}") from error
