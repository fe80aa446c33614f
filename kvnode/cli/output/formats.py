"""-w json, fields and protobuf: prints `client.results` with etcdctl's field names and order.

JSON omits fields that are zero, except where etcdctl always prints them. A member's native URLs,
which etcd does not have, appear only in JSON.
"""

import json
import re
import sys
from binascii import b2a_base64
from collections.abc import Callable
from functools import cache, partial
from operator import attrgetter
from typing import Any

from kvnode.cli.output.stdio import write_line
from kvnode.client import results
from kvnode.client.result_base import encode

_ENUM_FIELDS = ("type", "alarm")
_ENUMS = {
    "PUT": 0,
    "DELETE": 1,
    "READ": 0,
    "WRITE": 1,
    "READWRITE": 2,
    "NONE": 0,
    "NOSPACE": 1,
    "CORRUPT": 2,
}
_NAMES = {
    "Alarm": {"member_id": "memberID"},
    "AuthStatusResult": {"auth_revision": "authRevision"},
    "DowngradeInfo": {"target_version": "targetVersion"},
    "MemberInfo": {
        "id": "ID",
        "peer_urls": "peerURLs",
        "client_urls": "clientURLs",
        "is_learner": "isLearner",
        "zmq_urls": "zmqURLs",
    },
    "MemberVersion": {"id": "ID"},
    "Permission": {"type": "permType"},
    "RoleResult": {"permissions": "perm"},
    "StatusResult": {
        "db_size": "dbSize",
        "raft_index": "raftIndex",
        "raft_term": "raftTerm",
        "raft_applied_index": "raftAppliedIndex",
        "db_size_in_use": "dbSizeInUse",
        "is_learner": "isLearner",
        "storage_version": "storageVersion",
        "db_size_quota": "dbSizeQuota",
        "downgrade_info": "downgradeInfo",
    },
}
"""The JSON names that differ from the attribute names."""
_FIXED_NAMES = {
    "GrantResult": {"id": "ID", "ttl": "TTL", "error": "Error"},
    "KeepAliveResult": {"id": "ID", "ttl": "TTL"},
    "TimeToLiveResult": {"id": "id", "ttl": "ttl", "granted_ttl": "granted-ttl", "keys": "keys"},
    "LeasesResult": {"leases": "leases"},
    "LeaseStatus": {"id": "id"},
    "WatchResult": {
        "header": "Header",
        "events": "Events",
        "compact_revision": "CompactRevision",
        "canceled": "Canceled",
        "created": "Created",
        "cancel_reason": "CancelReason",
    },
}
"""These results have exactly these JSON fields, even if zero. An unlisted header is inlined."""
_OPERATIONS = {
    "RangeResult": "response_range",
    "PutResult": "response_put",
    "DeleteResult": "response_delete_range",
    "TxnResult": "response_txn",
}
"""The field of a ResponseOp that holds each kind of result."""


def show(name: str, response: results.Result, as_hex: bool) -> None:
    """Prints a response in the format `name`. In JSON, --hex only affects member responses."""
    if name == "protobuf":
        sys.stdout.buffer.write(encode(response))
    elif name == "json":
        print_json(plain(response, as_hex and hasattr(response, "members")))
    else:
        _show_fields(response, as_hex)


# --- JSON -----------------------------------------------------------------------------------------


def print_json(value: Any) -> None:
    """Prints one line of JSON. Like Go, it escapes the characters that are special in HTML."""
    text = json.dumps(value, separators=(",", ":"), ensure_ascii=False, check_circular=False)
    for char in "<>&\u2028\u2029":
        text = text.replace(char, f"\\u{ord(char):04x}")
    write_line(text)


def plain(value: Any, as_hex: bool = False) -> Any:
    """Converts a result to the built-in types that `json` can write."""
    if isinstance(value, bytes):
        return _base64(value)
    if isinstance(value, list):
        if value and type(value[0]) is results.KeyValue:
            return _nonzero_fields(value, as_hex)
        return [plain(item, as_hex) for item in value]
    if not isinstance(value, results.Result):
        return value
    if names := _FIXED_NAMES.get(type(value).__name__):
        return _fixed_fields(value, names)
    return _nonzero_fields([value], as_hex)[0]


def _fixed_fields(value: results.Result, names: dict[str, str]) -> dict[str, Any]:
    out: dict[str, Any] = {} if "header" in names else plain(getattr(value, "header", {}))
    for name, key in names.items():
        field = plain(getattr(value, name))
        is_null_in_go = not field and name in ("keys", "events")
        out[key] = None if is_null_in_go else field
    return out


def _nonzero_fields(items: list[Any], as_hex: bool) -> list[dict[str, Any]]:
    """Converts results of one class. It goes field by field, which is faster for a long list."""
    out: list[dict[str, Any]] = [{} for _ in items]
    kind: type = type(items[0])
    for name, key, convert in _json_fields(kind, as_hex):
        for converted, field in zip(out, map(attrgetter(name), items), strict=True):
            if convert and field is not None:
                field = convert(field)
            if field or (field == {} and name != "header"):
                converted[key] = field
    return out


@cache
def _json_fields(
    kind: type[results.Result], as_hex: bool
) -> list[tuple[str, str, Callable[[Any], Any] | None]]:
    """Returns each attribute's name, its name in JSON, and its conversion if it needs one."""

    def conversion(name: str, annotation: str) -> Callable[[Any], Any] | None:
        if as_hex and name in ("id", "cluster_id", "member_id"):
            return "{:x}".format
        if name == "responses":
            return lambda ops: [
                {"Response": {_OPERATIONS[type(op).__name__]: plain(op)}} for op in ops
            ]
        if name in _ENUM_FIELDS:
            return _ENUMS.__getitem__
        if annotation in ("int", "Unsigned", "bool", "str"):
            return None
        return _base64 if annotation == "bytes" else partial(plain, as_hex=as_hex)

    names = _NAMES.get(kind.__name__, {})
    return [
        (name, names.get(name, name), conversion(name, text)) for name, text in kind._types.items()
    ]


def _base64(data: bytes) -> str:
    return b2a_base64(data, newline=False).decode()


# --- fields ---------------------------------------------------------------------------------------

_LABELS = {
    "Header": {
        "cluster_id": "ClusterID",
        "member_id": "MemberID",
        "revision": "Revision",
        "raft_term": "RaftTerm",
    },
    "KeyValue": {
        "key": "Key",
        "create_revision": "CreateRevision",
        "mod_revision": "ModRevision",
        "version": "Version",
        "value": "Value",
        "lease": "Lease",
    },
    "RangeResult": {"kvs": "", "more": "More", "count": "Count"},
    "CountResult": {"more": "More", "count": "Count"},
    "PutResult": {"prev_kv": "Prev"},
    "DeleteResult": {"deleted": "Deleted", "prev_kvs": "Prev"},
    "TxnResult": {"succeeded": "Succeeded", "responses": ""},
    "WatchResult": {"events": ""},
    "Event": {"type": "Type", "prev_kv": "Prev", "kv": ""},
    "GrantResult": {"id": "ID", "ttl": "TTL"},
    "KeepAliveResult": {"id": "ID", "ttl": "TTL"},
    "TimeToLiveResult": {"id": "ID", "ttl": "TTL", "granted_ttl": "GrantedTTL", "keys": "Key"},
    "LeasesResult": {"leases": ""},
    "LeaseStatus": {"id": "ID"},
    "MembersResult": {"members": ""},
    "MemberInfo": {
        "id": "ID",
        "name": "Name",
        "peer_urls": "PeerURL",
        "client_urls": "ClientURL",
        "is_learner": "IsLearner",
    },
    "AlarmResult": {"alarms": ""},
    "Alarm": {"member_id": "MemberID", "alarm": "AlarmType"},
    "RoleResult": {"permissions": ""},
    "Permission": {"type": "PermType", "key": "Key", "range_end": "RangeEnd"},
    "StatusResult": {
        "version": "Version",
        "storage_version": "StorageVersion",
        "db_size": "DBSize",
        "db_size_in_use": "DBSizeInUse",
        "db_size_quota": "DBSizeQuota",
        "leader": "Leader",
        "is_learner": "IsLearner",
        "raft_index": "RaftIndex",
        "raft_applied_index": "RaftAppliedIndex",
    },
}
"""The attributes that -w fields prints after the header, and their labels. A list prints one field
per item. The label of a nested result is a prefix for its own labels."""


def _show_fields(result: Any, as_hex: bool, prefix: str = "") -> None:
    kind = type(result).__name__
    if "header" in result._types:
        _show_fields(result.header, as_hex)
    for name, label in _LABELS.get(kind, {}).items():
        value = getattr(result, name)
        items = value if isinstance(value, list) else [value]
        for item in items:
            if isinstance(item, results.Result):
                _show_fields(item, as_hex, label)
            elif item is not None and (name != "revision" or item > 0):
                write_line(f'"{prefix}{label}" : {_field_text(kind, name, item, as_hex)}')
    if kind == "RolesResult":
        write_line(" ".join(['"Roles" :', *map(quote, result.roles)]))
    elif kind in ("MemberInfo", "Alarm"):
        write_line("")


def _field_text(kind: str, name: str, value: Any, as_hex: bool) -> str:
    if as_hex and name in ("id", "cluster_id", "member_id", "lease"):
        return f"{value:x}" if kind in ("Header", "MemberInfo", "Alarm") else f"{value:016x}"
    if name in _ENUM_FIELDS:
        return f" {value}" if kind == "Permission" else value  # etcdctl prints the extra space
    return quote(value) if isinstance(value, (bytes, str)) else go_text(value)


def show_endpoint(url: str, response: Any, as_hex: bool) -> None:
    """Prints the status or the hash of one endpoint for -w fields."""
    _show_fields(response, as_hex)
    if isinstance(response, results.StatusResult):
        info = response.downgrade_info
        fields(
            Errors=f"[{' '.join(response.errors)}]",
            Endpoint=quote(url),
            DowngradeTargetVersion=quote("" if info is None else info.target_version),
            DowngradeEnabled=bool(info),
        )
    else:
        fields(Endpoint=quote(url), Hash=response.hash, HashRevision=response.hash_revision)
    write_line("")


def fields(**values: object) -> None:
    """Prints one line of -w fields for each keyword argument."""
    for label, value in values.items():
        write_line(f'"{label}" : {go_text(value)}')


def go_text(value: object) -> str:
    """Formats a value as Go does, with booleans in lower case."""
    return str(value).lower() if isinstance(value, bool) else str(value)


_ESCAPES = {
    "\a": r"\a",
    "\b": r"\b",
    "\f": r"\f",
    "\n": r"\n",
    "\r": r"\r",
    "\t": r"\t",
    "\v": r"\v",
    "\\": r"\\",
    '"': r"\"",
}
_MAY_NEED_ESCAPE = re.compile(r'[^ -~]|["\\]')


def quote(data: bytes | str) -> str:
    """Returns `data` as a Go string literal."""
    text = data.decode("utf-8", "surrogateescape") if isinstance(data, bytes) else data
    return f'"{_MAY_NEED_ESCAPE.sub(_escape, text)}"'


def _escape(match: re.Match[str]) -> str:
    char = match[0]
    code = ord(char)
    if char in _ESCAPES:
        return _ESCAPES[char]
    if char.isprintable():
        return char
    if 0xDC80 <= code <= 0xDCFF:
        return f"\\x{code - 0xDC00:02x}"  # a byte that is not UTF-8
    if code < 0x80:
        return f"\\x{code:02x}"
    return f"\\u{code:04x}" if code < 0x10000 else f"\\U{code:08x}"
