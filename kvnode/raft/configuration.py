"""The set of voters and learners, and changes to it.

A configuration is immutable. A change returns a new one or is refused with a reason.

Invariants, checked by `check` and `apply_change`:
 C1 There is a voter, except in the empty configuration of a member that is still joining.
 C2 No member is both a voter and a learner.
 C3 A change affects one member, so every quorum before it overlaps every quorum after it. Only the
    change that creates a cluster, and a replacement, may name several.
 C4 Ids are sorted, distinct and not 0, so equal configurations have equal encodings.

Bytes of a configuration (little-endian), version 2:
```
 0 u8  version = 2
 1 u8  zero
 2 u16 voters     4 u16 learners     (counts)
 6 u16 zero
 8 u64 ids, in that order
```
Voter 1 and learner 2: 02 00 0100 0100 0000 0100000000000000 0200000000000000.

Bytes of a change, version 2:
```
 0 u8  version = 2
 1 u8  flags       bit0 replace (CHANGE_REPLACES)
 2 u16 count
 4 u32 context     length of the context in bytes
 8 count x { u8 type, 7 zero, u64 member }
.. context, opaque (a member's name and URLs)
```
"""

import struct
from enum import IntEnum
from typing import Final, NamedTuple

from kvnode.base.errors import DecodeError
from kvnode.base.integer_types import MemberID
from kvnode.base.wire.change_head import CHANGE_HEAD, CHANGE_REPLACES
from kvnode.raft.errors import ConfigurationRefusedError

_VERSION: Final = 2
_HEAD: Final = struct.Struct("<BBHHH")
_CHANGE: Final = struct.Struct("<QQ")  # reading the type as u64 also checks its padding


class ChangeType(IntEnum):
    """The kinds of change to one member. The numbers are stored in the log."""

    ADD_VOTER = 1
    ADD_LEARNER = 2  # also demotes a voter
    REMOVE = 3
    UPDATE = 4  # only the context changes
    PROMOTE = 5  # learner to voter


class Change(NamedTuple):
    """A change to one member."""

    type: ChangeType
    member: MemberID


class ConfigurationChange(NamedTuple):
    """The content of an ENTRY_CONFIGURATION.

    With `replace`, it discards the old configuration without the agreement of its members. That
    can't be proposed. Recovery writes it into the log of a stopped member that has lost its quorum
    for good. Applying it also raises and compacts the revision (_core/state/machine).
    """

    changes: tuple[Change, ...]
    context: bytes = b""
    replace: bool = False


class Configuration(NamedTuple):
    """Members by role."""

    voters: tuple[MemberID, ...]
    learners: tuple[MemberID, ...] = ()

    def members(self) -> tuple[MemberID, ...]:
        """Return the sorted ids of all members."""
        return tuple(sorted(self.voters + self.learners))


EMPTY: Final = Configuration(())


def check(configuration: Configuration) -> Configuration:
    """Return `configuration` if C1, C2 and C4 hold, else raise ConfigurationRefusedError."""
    voters, learners = configuration
    for ids in configuration:
        if list(ids) != sorted(set(ids)) or 0 in ids:
            raise ConfigurationRefusedError(f"C4: ids are not sorted and distinct: {ids}")
    if learners and not voters:
        raise ConfigurationRefusedError("C1: there are learners, but no voter")
    if set(voters) & set(learners):
        raise ConfigurationRefusedError(f"C2: a member has two roles: {configuration}")
    return configuration


def apply_change(configuration: Configuration, change: ConfigurationChange) -> Configuration:
    """Return the configuration after `change`, or raise ConfigurationRefusedError."""
    old = EMPTY if change.replace else configuration
    if old != EMPTY and len(change.changes) != 1:
        raise ConfigurationRefusedError("C3: a change must affect exactly one member")
    voters = set(old.voters)
    learners = set(old.learners)
    for kind, member in change.changes:
        _check_change(kind, member, is_voter=member in voters, is_learner=member in learners)
        if kind != ChangeType.UPDATE:
            voters.discard(member)
            learners.discard(member)
        if kind in (ChangeType.ADD_VOTER, ChangeType.PROMOTE):
            voters.add(member)
        elif kind == ChangeType.ADD_LEARNER:
            learners.add(member)
    if not voters:
        raise ConfigurationRefusedError("C1: no voter would be left")
    return check(Configuration(tuple(sorted(voters)), tuple(sorted(learners))))


def first_change(configuration: Configuration, context: bytes) -> ConfigurationChange:
    """Return the change that turns the empty configuration into this one."""
    changes = [Change(ChangeType.ADD_VOTER, member) for member in configuration.voters]
    changes += [Change(ChangeType.ADD_LEARNER, member) for member in configuration.learners]
    return ConfigurationChange(tuple(changes), context)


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
    ids = configuration.voters + configuration.learners
    head = _HEAD.pack(_VERSION, 0, len(configuration.voters), len(configuration.learners), 0)
    return head + struct.pack(f"<{len(ids)}Q", *ids)


def _check_head(what: str, version: int, unknown_flags: int) -> None:
    if version != _VERSION:
        raise DecodeError(f"{what}: it has version {version}, but this kvnode reads {_VERSION}")
    if unknown_flags:
        raise DecodeError(f"{what}: unknown flags {unknown_flags}")


def decode_configuration(data: bytes) -> Configuration:
    """Inverse of `encode_configuration`; raises DecodeError only."""
    if len(data) < _HEAD.size:
        raise DecodeError("configuration: too short")
    version, flags, voters, learners, zero = _HEAD.unpack_from(data)
    _check_head("configuration", version, flags or zero)
    if len(data) != _HEAD.size + 8 * (voters + learners):
        raise DecodeError("configuration: the length does not match the counts")
    ids = struct.unpack_from(f"<{voters + learners}Q", data, _HEAD.size)
    try:
        return check(Configuration(ids[:voters], ids[voters:]))
    except ConfigurationRefusedError as error:
        raise DecodeError(f"configuration: {error}") from error


def encode_change(change: ConfigurationChange) -> bytes:
    """Encode the data of an ENTRY_CONFIGURATION."""
    flags = CHANGE_REPLACES if change.replace else 0
    head = CHANGE_HEAD.pack(_VERSION, flags, len(change.changes), len(change.context))
    return head + b"".join(_CHANGE.pack(*item) for item in change.changes) + change.context


def decode_change(data: bytes) -> ConfigurationChange:
    """Inverse of `encode_change`; raises DecodeError only."""
    if len(data) < CHANGE_HEAD.size:
        raise DecodeError("configuration change: too short")
    version, flags, count, context_bytes = CHANGE_HEAD.unpack_from(data)
    _check_head("configuration change", version, flags & ~CHANGE_REPLACES)
    context_at = CHANGE_HEAD.size + _CHANGE.size * count
    if len(data) != context_at + context_bytes:
        raise DecodeError("configuration change: the length does not match the counts")
    try:
        changes = tuple(
            Change(ChangeType(kind), MemberID(member))
            for kind, member in _CHANGE.iter_unpack(data[CHANGE_HEAD.size : context_at])
        )
        return ConfigurationChange(changes, bytes(data[context_at:]), replace=bool(flags))
    except ValueError as error:
        raise DecodeError(f"configuration change: {error}") from error
