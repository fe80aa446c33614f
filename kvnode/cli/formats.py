"""-w json, fields and protobuf: answers in the words and the order of etcdctl's Go structs.

Caller: output, for all commands; clusterview, for those about endpoints. Input: objects of
`client.results`. JSON leaves zero fields out, except where Go's struct has them always.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Callable
from typing import Any

from kvnode.cli.printing import write, write_line
from kvnode.client import results
from kvnode.client.messages import message

_ENUMS = {"PUT": 0, "DELETE": 1, "READ": 0, "WRITE": 1, "READWRITE": 2, "NONE": 0, "NOSPACE": 1,
          "CORRUPT": 2}
_NAMES = {
    "Alarm": {"member_id": "memberID"},
    "AuthStatusResult": {"auth_revision": "authRevision"},
    "DowngradeInfo": {"target_version": "targetVersion"},
    "Member": {"id": "ID", "peer_urls": "peerURLs", "client_urls": "clientURLs",
               "is_learner": "isLearner", "zmq_urls": "zmqURLs"},
    "Permission": {"type": "permType"},
    "RoleResult": {"permissions": "perm"},
    "StatusResult": {
        "db_size": "dbSize", "raft_index": "raftIndex", "raft_term": "raftTerm",
        "raft_applied_index": "raftAppliedIndex", "db_size_in_use": "dbSizeInUse",
        "is_learner": "isLearner", "storage_version": "storageVersion",
        "db_size_quota": "dbSizeQuota", "downgrade_info": "downgradeInfo",
    },
}
"""Fields whose names in JSON are not those of `results`."""
_OPERATIONS = {"RangeResult": "response_range", "PutResult": "response_put",
               "DeleteResult": "response_delete_range", "TxnResult": "response_txn"}


def show(name: str, answer: results.Result, as_hex: bool) -> None:
    """Prints an answer as `name`."""
    if name == "protobuf":
        write(encode(answer))
    elif name == "json":
        print_json(plain(answer, as_hex and isinstance(answer, _OF_MEMBERS)))
    else:
        _Fields(as_hex).show(answer)


_OF_MEMBERS = (results.MembersResult, results.MemberAddResult)
"""Only these have their ids in hexadecimal in JSON."""


# --- JSON -----------------------------------------------------------------------------------------


def print_json(value: Any) -> None:
    """One object on a line, with what HTML could take for its own escaped, as Go does."""
    text = json.dumps(value, separators=(",", ":"), ensure_ascii=False)
    for char in "<>&\u2028\u2029":
        text = text.replace(char, f"\\u{ord(char):04x}")
    write_line(text)


def plain(value: Any, as_hex: bool = False) -> Any:
    """A result as what json writes."""
    if isinstance(value, bytes):
        return base64.b64encode(value).decode()
    if isinstance(value, list):
        return [plain(one, as_hex) for one in value]
    if not isinstance(value, results.Result):
        return value
    kind = type(value).__name__
    if kind in _ALWAYS:
        return _ALWAYS[kind](value)
    names = _NAMES.get(kind, {})
    out = {}
    for name in value._types:
        found = getattr(value, name)
        if as_hex and name in ("id", "cluster_id", "member_id"):
            found = f"{found:x}"
        elif kind == "TxnResult" and name == "responses":
            found = [{"Response": {_OPERATIONS[type(one).__name__]: plain(one)}} for one in found]
        elif name in _ENUM_FIELDS:
            found = _ENUMS[found]
        elif not isinstance(found, str):
            found = plain(found, as_hex)
        if found or (found == {} and name != "header"):
            out[names.get(name, name)] = found
    return out


_ENUM_FIELDS = frozenset({"type", "alarm"})


def _lease(*names: str) -> Callable[[Any], dict[str, Any]]:
    """A lease's answer: the header's fields among its own, which are there even if zero."""
    def made(answer: Any) -> dict[str, Any]:
        fields = {name: plain(getattr(answer, name.lower().replace("-", "_"))) for name in names}
        return plain(answer.header) | fields    # type: ignore[no-any-return]

    return made


def _time_to_live(answer: Any) -> dict[str, Any]:
    return _lease("id", "ttl", "granted-ttl", "keys")(answer) | {
        "keys": plain(answer.keys) or None}


def _watch(answer: Any) -> dict[str, Any]:
    return {
        "Header": plain(answer.header), "Events": plain(answer.events) or None,
        "CompactRevision": answer.compact_revision, "Canceled": answer.canceled,
        "Created": answer.created, "CancelReason": answer.cancel_reason,
    }


_ALWAYS: dict[str, Callable[[Any], dict[str, Any]]] = {
    "GrantResult": _lease("ID", "TTL", "Error"),
    "KeepAliveResult": _lease("ID", "TTL"),
    "TimeToLiveResult": _time_to_live,
    "LeasesResult": _lease("leases"),
    "LeaseStatus": lambda lease: {"id": lease.id},
    "WatchResult": _watch,
}


# --- protobuf -------------------------------------------------------------------------------------


def encode(answer: results.Result) -> bytes:
    """An answer as etcd's message."""
    fields: list[Any] = [None] * (_FIELDS_MAX + 1)
    for number, name in zip(answer._numbers, answer._types, strict=False):
        if number <= _FIELDS_MAX:   # not kvnode's own
            fields[number] = _field(name, getattr(answer, name))
    return message(*fields[1:])


_FIELDS_MAX = 15


def _field(name: str, value: Any) -> Any:
    if name == "responses":
        return [message(*[None] * _OPERATIONS_AT[type(one).__name__], [encode(one)])
                for one in value]
    if isinstance(value, results.Result):
        return encode(value)
    if isinstance(value, list):
        return [encode(one) if isinstance(one, results.Result) else one for one in value]
    return _ENUMS[value] if name in _ENUM_FIELDS else value


_OPERATIONS_AT = {"RangeResult": 0, "PutResult": 1, "DeleteResult": 2, "TxnResult": 3}
"""How many fields of a ResponseOp come before this one."""


# --- fields ---------------------------------------------------------------------------------------


class _Fields:
    """One field a line: "Name" : value."""

    def __init__(self, as_hex: bool) -> None:
        self.hex = as_hex

    def show(self, answer: Any) -> None:
        """An answer, its header first."""
        self.header(answer.header)
        shape = getattr(self, type(answer).__name__, None)
        if shape is not None:
            shape(answer)

    def header(self, header: results.Header) -> None:
        self.id("ClusterID", header.cluster_id, "x")
        self.id("MemberID", header.member_id, "x")
        if header.revision > 0:
            field("Revision", header.revision)
        field("RaftTerm", header.raft_term)

    def id(self, name: str, value: int, form: str = "016x") -> None:
        field(name, format(value, form) if self.hex else value)

    def pair(self, kv: results.KeyValue, before: str = "") -> None:
        field(f"{before}Key", quote(kv.key))
        field(f"{before}CreateRevision", kv.create_revision)
        field(f"{before}ModRevision", kv.mod_revision)
        field(f"{before}Version", kv.version)
        field(f"{before}Value", quote(kv.value))
        self.id(f"{before}Lease", kv.lease)

    def RangeResult(self, answer: results.RangeResult) -> None:
        for kv in answer.kvs:
            self.pair(kv)
        field("More", answer.more)
        field("Count", answer.count)

    def PutResult(self, answer: results.PutResult) -> None:
        if answer.prev_kv is not None:
            self.pair(answer.prev_kv, "Prev")

    def DeleteResult(self, answer: results.DeleteResult) -> None:
        field("Deleted", answer.deleted)
        for kv in answer.prev_kvs:
            self.pair(kv, "Prev")

    def TxnResult(self, answer: results.TxnResult) -> None:
        field("Succeeded", answer.succeeded)
        for one in answer.responses:
            self.show(one)

    def WatchResult(self, answer: results.WatchResult) -> None:
        for event in answer.events:
            field("Type", event.type)
            if event.prev_kv is not None:
                self.pair(event.prev_kv, "Prev")
            self.pair(event.kv)

    def GrantResult(self, answer: Any) -> None:
        self.id("ID", answer.id)
        field("TTL", answer.ttl)

    KeepAliveResult = GrantResult

    def TimeToLiveResult(self, answer: results.TimeToLiveResult) -> None:
        self.GrantResult(answer)
        field("GrantedTTL", answer.granted_ttl)
        for key in answer.keys:
            field("Key", quote(key))

    def LeasesResult(self, answer: results.LeasesResult) -> None:
        for lease in answer.leases:
            self.id("ID", lease.id)

    def MembersResult(self, answer: results.MembersResult) -> None:
        for member in answer.members:
            self.id("ID", member.id, "x")
            field("Name", quote(member.name))
            for url in member.peer_urls:
                field("PeerURL", quote(url))
            for url in member.client_urls:
                field("ClientURL", quote(url))
            field("IsLearner", member.is_learner)
            write_line("")

    def AlarmResult(self, answer: results.AlarmResult) -> None:
        for alarm in answer.alarms:
            self.id("MemberID", alarm.member_id, "x")
            field("AlarmType", alarm.alarm)
            write_line("")

    def RoleResult(self, answer: results.RoleResult) -> None:
        for permission in answer.permissions:
            field("PermType", f" {permission.type}")
            field("Key", quote(permission.key))
            field("RangeEnd", quote(permission.range_end))

    def RolesResult(self, answer: results.RolesResult) -> None:
        write_line(" ".join(['"Roles" :', *map(quote, answer.roles)]))

    def StatusResult(self, status: results.StatusResult) -> None:
        field("Version", quote(status.version))
        field("StorageVersion", quote(status.storage_version))
        field("DBSize", status.db_size)
        field("DBSizeInUse", status.db_size_in_use)
        field("DBSizeQuota", status.db_size_quota)
        field("Leader", status.leader)
        field("IsLearner", status.is_learner)
        field("RaftIndex", status.raft_index)
        field("RaftTerm", status.raft_term)
        field("RaftAppliedIndex", status.raft_applied_index)
        field("Errors", f"[{' '.join(status.errors)}]")


def show_endpoint(endpoint: str, answer: Any, as_hex: bool) -> None:
    """What the member at an endpoint said, as fields."""
    _Fields(as_hex).show(answer)
    field("Endpoint", quote(endpoint))
    if isinstance(answer, results.StatusResult):
        info = answer.downgrade_info
        field("DowngradeTargetVersion", quote(info.target_version if info else ""))
        field("DowngradeEnabled", bool(info and info.enabled))
    else:
        field("Hash", answer.hash)
        field("HashRevision", answer.hash_revision)
    write_line("")


def field(name: str, value: object) -> None:
    """One line of -w fields."""
    text = str(value).lower() if isinstance(value, bool) else value
    write_line(f'"{name}" : {text}')


_ESCAPES = {"\a": r"\a", "\b": r"\b", "\f": r"\f", "\n": r"\n", "\r": r"\r", "\t": r"\t",
            "\v": r"\v", "\\": r"\\", '"': r"\""}


def quote(data: bytes | str) -> str:
    """In double quotes with Go's escapes."""
    text = data.decode("utf-8", "surrogateescape") if isinstance(data, bytes) else data
    return f'"{"".join(map(_escape, text))}"'


def _escape(char: str) -> str:
    code = ord(char)
    if char in _ESCAPES:
        return _ESCAPES[char]
    if char.isprintable():
        return char
    if 0xDC80 <= code <= 0xDCFF:
        return f"\\x{code - 0xDC00:02x}"    # a byte that is not UTF-8
    if code < 0x80:
        return f"\\x{code:02x}"
    return f"\\u{code:04x}" if code < 0x10000 else f"\\U{code:08x}"
