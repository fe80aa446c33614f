"""Encodes the messages of live_migration/protocol, and finds them in etcd's WAL.

The programs of a migration open no port. They talk through etcd's Raft log, which gives all of them
the same messages in the same order. They can't use puts for that: a put changes the data that is
being migrated, and it fails under the fence. Alarm requests have neither problem.

`Fence` and `Lift` are ordinary requests that raise and clear an alarm. Any other message is a
`Note`, sent as a request to clear the alarm NONE, which has no effect. It has one more field, which
etcd logs without knowing it, because protobuf keeps unknown fields:

    1000  JSON: [version, name, fields], such as [1, "Go", {"fence": 42}]

The names are those of the classes and their fields, so renaming one changes the format.

Invariant: a malformed `Note` is ignored. Any client of etcd may have sent it, and an error would
stop every migrator at that entry, also after a restart.
"""

import json
from contextlib import suppress
from dataclasses import asdict, dataclass, fields

from kvnode.base.codes import Kind
from kvnode.base.errors import CallerError
from kvnode.base.fence import MANUAL_FENCE, is_fence
from kvnode.base.wire import protos
from kvnode.base.wire.protobuf_wire import MessageType
from kvnode.client.operations.cluster import ALARM_ACTIONS
from kvnode.etcd_files.membership import V2_REQUEST
from kvnode.etcd_files.replay import AUTH_KINDS, maybe_request
from kvnode.etcd_files.wal import ENTRY_NORMAL, EtcdEntry, read_message
from kvnode.live_migration.protocol import Abort, Fence, Go, Informed, Lift, UnfencedChange, Vote
from kvnode.state.quota import ALARM_CORRUPT, ALARM_NOSPACE

VERSION = 1
_REQUEST = MessageType(**protos.AlarmRequest.numbers, note=1000)
_RAISE = ALARM_ACTIONS["ACTIVATE"]
_CLEAR = ALARM_ACTIONS["DEACTIVATE"]
_V2_WRITES = b"PUT", b"POST", b"DELETE"
_V2_CLUSTER_FOLDER = b"/0/"  # etcd's own data: the members and the version
_V2_KEYS_FOLDER = b"/1"


class V2Write(UnfencedChange):
    """A write through the v2 API of etcd 3.5. No alarm stops it, and no snapshot has it."""


@dataclass(frozen=True)
class RollCall:
    """The readiness check: asks all migrators whether they can cut over.

    Each needs a comparison with etcd that begins at the index `since` or later.
    """

    number: int
    """Random, so that a late answer to an earlier check is not taken for an answer to this one."""
    since: int


@dataclass(frozen=True)
class Answer:
    """A migrator has caught up with the readiness check `number`."""

    number: int
    member: int
    origin: str
    """A hash of its snapshot, the members and its version of kvnode. All must be equal."""
    has_compared: bool
    """Whether its comparison and the checks of its waiting node have ended."""
    obstacle: str
    """Why it must not cut over, or ""."""


Note = RollCall | Answer | Vote | Go | Abort | Informed
_NOTES = {kind.__name__: kind for kind in (RollCall, Answer, Vote, Go, Abort, Informed)}


def is_attempt(kind: int, member_id: int) -> bool:
    """Returns whether an alarm is a fence that a coordinator has raised.

    The fence of `kvnode migrate --fence` does not count. The migrators would otherwise vote on it,
    get no decision, and clear it.
    """
    return kind == ALARM_CORRUPT and is_fence(member_id) and member_id != MANUAL_FENCE


def encode_message(message: Fence | Lift | Note) -> bytes:
    """Returns an etcdserverpb.AlarmRequest."""
    if isinstance(message, Fence | Lift):
        action = _RAISE if isinstance(message, Fence) else _CLEAR
        return _REQUEST.encode(action=action, memberID=message.alarm, alarm=ALARM_CORRUPT)
    note = json.dumps([VERSION, type(message).__name__, asdict(message)])
    return _REQUEST.encode(action=_CLEAR, memberID=MANUAL_FENCE, note=note)


def maybe_message(entry: EtcdEntry) -> Fence | Lift | UnfencedChange | Note | None:
    """Returns what an entry means for the migration, or None for an ordinary one such as a put.

    It returns an UnfencedChange for each entry that a fence would not stop, whether or not one is
    raised at the moment.
    """
    if entry.type != ENTRY_NORMAL:
        return UnfencedChange("the members changed")
    try:
        request = maybe_request(entry)
    except CallerError:  # The request is unknown, so nobody can say that the fence stops it.
        return UnfencedChange("a newer etcd wrote")
    if not request:
        return _maybe_v2_write(entry)
    if request.kind in AUTH_KINDS:
        return UnfencedChange("users or roles changed")
    if request.kind != Kind.ALARM:
        return None
    alarm = read_message(request.body, _REQUEST)
    action, kind, member_id = map(alarm.integer, ("action", "alarm", "memberID"))
    if is_attempt(kind, member_id):
        changes: dict[int, Fence | Lift] = {_RAISE: Fence(member_id), _CLEAR: Lift(member_id)}
        return changes.get(action)
    if kind == ALARM_NOSPACE and action == _RAISE:
        # In etcd 3.5, this alarm takes the place of the fence, so deletes pass again.
        return UnfencedChange("etcd ran out of space")
    return _maybe_note(alarm.string("note")) if action == _CLEAR else None


def _maybe_v2_write(entry: EtcdEntry) -> V2Write | None:
    request = read_message(entry.data, V2_REQUEST)
    path = request.string("path")
    if request.string("method") not in _V2_WRITES or path.startswith(_V2_CLUSTER_FOLDER):
        return None
    key = path.removeprefix(_V2_KEYS_FOLDER)
    return V2Write(f"a client wrote {key[:200]!r} through etcd's v2 API")


def _maybe_note(text: bytes) -> Note | None:
    """Decodes a `Note`. Returns None if it is malformed, or of another version.

    Ignoring another version is safe. Such a coordinator gets no answer to its readiness check, so
    it gives up before it raises a fence.
    """
    with suppress(ValueError, TypeError, KeyError, RecursionError):
        version, name, values = json.loads(text)
        note: Note = _NOTES[name](**values)
        has_types = all(type(values[field.name]) is field.type for field in fields(note))
        if version == VERSION and has_types:
            return note
    return None


def has_effect(entry: EtcdEntry) -> bool:
    """Returns whether an entry is a message or may change the state, so that its commit matters.

    etcd writes that an entry is committed only together with a later entry. So the programs list
    the alarms, as a no-op, while an entry with an effect is the last. If that no-op counted too,
    each would cause the next, forever.
    """
    if maybe_message(entry):
        return True
    request = maybe_request(entry)
    if request and request.kind == Kind.ALARM:
        return read_message(request.body, _REQUEST).integer("action") != ALARM_ACTIONS["GET"]
    return request is not None
