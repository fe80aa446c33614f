"""Logs who changed users, roles and members, who compacted, and who purged leases.

The authors are in the Raft log, so every member writes these lines when it applies the change. A
member that replays its WAL after a crash writes some again, with the same `index`.

Invariant: only the fields in _LINES are logged, so a line never has a password or its hash.
"""

import logging
from collections.abc import Iterable
from contextlib import suppress
from itertools import groupby
from typing import NamedTuple

from kvnode._core.codec.messages import decode_fields
from kvnode.base.codes import USER_NODE, Kind
from kvnode.base.connections.authors import ADDRESS, CERTIFICATE, USER, author_kind, author_name
from kvnode.base.errors import DecodeError
from kvnode.base.text.log_text import log_text
from kvnode.base.wire import protos
from kvnode.base.wire.protobuf_wire import MessageType, NamedFields
from kvnode.net.members import Member, decode_author
from kvnode.state.members import MemberTable

log = logging.getLogger("applier")

_AUTHOR_KINDS = {USER: "user", CERTIFICATE: "certificate", ADDRESS: "unverified address"}
_AUTOMATIC = {"author": "kvnode", "author-kind": "automatic"}
_ACCESS = {0: "READ", 1: "WRITE", 2: "READWRITE"}


class _LineFormat(NamedTuple):
    message: str
    request: MessageType
    labels: dict[str, str]  # the name in the audit log of each logged field of the request


_KEY_RANGE = {"key": "key", "range_end": "range-end"}
_LINES: dict[int, _LineFormat] = {
    Kind.COMPACT: _LineFormat("compacted the history", protos.CompactionRequest, {}),
    Kind.LEASE_PURGE: _LineFormat(
        "purged leases", protos.LeasePurgeRequest, {"user": "user-name", "address": "address"}
    ),
    Kind.AUTH_ENABLE: _LineFormat("enabled authentication", protos.AuthEnableRequest, {}),
    Kind.AUTH_DISABLE: _LineFormat("disabled authentication", protos.AuthDisableRequest, {}),
    Kind.USER_ADD: _LineFormat("added a user", protos.AuthUserAddRequest, {"name": "user-name"}),
    Kind.USER_DELETE: _LineFormat(
        "deleted a user", protos.AuthUserDeleteRequest, {"name": "user-name"}
    ),
    Kind.USER_CHANGE_PASSWORD: _LineFormat(
        "changed a password of a user", protos.AuthUserChangePasswordRequest, {"name": "user-name"}
    ),
    Kind.USER_GRANT_ROLE: _LineFormat(
        "granted a role to a user",
        protos.AuthUserGrantRoleRequest,
        {"user": "user-name", "role": "role-name"},
    ),
    Kind.USER_REVOKE_ROLE: _LineFormat(
        "revoked a role from a user",
        protos.AuthUserRevokeRoleRequest,
        {"name": "user-name", "role": "role-name"},
    ),
    Kind.ROLE_ADD: _LineFormat("created a role", protos.AuthRoleAddRequest, {"name": "role-name"}),
    Kind.ROLE_DELETE: _LineFormat(
        "deleted a role", protos.AuthRoleDeleteRequest, {"role": "role-name"}
    ),
    Kind.ROLE_GRANT_PERMISSION: _LineFormat(
        "granted a permission to a role",
        protos.AuthRoleGrantPermissionRequest,
        {"name": "role-name"},
    ),
    Kind.ROLE_REVOKE_PERMISSION: _LineFormat(
        "revoked a permission from a role",
        protos.AuthRoleRevokePermissionRequest,
        {"role": "role-name", **_KEY_RANGE},
    ),
}

Fields = dict[str, object]


class AuditedRequest(NamedTuple):
    """An item of `Machine.audited`."""

    entry_index: int
    kind: int
    body: bytes
    user: int
    user_name: bytes
    origin: bytes  # the author of the connection


def log_requests(audited: Iterable[AuditedRequest]) -> None:
    """Logs `Machine.audited`. Equal lines, such as those of a purge, become one with a count."""
    for (kind, fields), equal in groupby(map(_describe, audited)):
        count = len(list(equal))
        counted = {"count": count} if count > 1 or kind == Kind.LEASE_PURGE else {}
        log.info(_LINES[kind].message, extra={"fields": counted | fields})


def _describe(audited: AuditedRequest) -> tuple[int, Fields]:
    """Returns the kind and the fields of a line."""
    index, kind, body, user, name, origin = audited
    line = _LINES[kind]
    fields: Fields = {}
    with suppress(DecodeError):  # a line must never stop the applier
        request = line.request.read(decode_fields(body))
        fields |= _texts(request, line.labels)
        if kind == Kind.COMPACT:
            fields["revision"] = request.integer("revision")
        elif kind == Kind.LEASE_PURGE:
            fields["with-keys"] = bool(request.integer("with_keys"))
        elif kind == Kind.ROLE_GRANT_PERMISSION:
            fields |= _permission_fields(request)
    if user == USER_NODE:
        fields |= _AUTOMATIC
    else:
        fields |= _author_fields(USER + name if name else origin)
    if name and origin:
        fields["via"] = log_text(origin[1:])
    return kind, fields | {"index": index}


def log_members(index: int, old: MemberTable, new: MemberTable, context: bytes) -> None:
    """Logs what a configuration change did. The initial members are not logged."""
    author = decode_author(context)
    author_fields = _author_fields(author) if author else _AUTOMATIC
    common = {**author_fields, "index": index}
    if old.format and new.format != old.format:
        log.info("finished the upgrade", extra={"fields": {"format": new.format, **common}})
    if not old.members:
        return
    for member in sorted(old.members.keys() | new.members.keys()):
        before, after = old.members.get(member), new.members.get(member)
        message = _member_message(before, after)
        row = after or before
        if message and row:
            fields = {
                "member": f"{member:x}",
                "name": log_text(row.name.encode()),
                "peer-urls": log_text(",".join(row.peer_urls).encode()),
                "learner": row.learner,
                **common,
            }
            log.info(message, extra={"fields": fields})


def _member_message(before: Member | None, after: Member | None) -> str:
    if before is None or after is None:
        return "added member" if after else "removed member"
    if before.learner and not after.learner:
        return "promoted member"
    return "updated member" if before.peer_urls != after.peer_urls else ""


def _author_fields(author: bytes) -> Fields:
    return {
        "author": log_text(author_name(author)) or "unknown",
        "author-kind": _AUTHOR_KINDS.get(author_kind(author), "unknown"),
    }


def _texts(message: NamedFields, labels: dict[str, str]) -> Fields:
    return {
        label: log_text(message.string(name))
        for name, label in labels.items()
        if message.strings(name)
    }


def _permission_fields(request: NamedFields) -> Fields:
    """As in protobuf, a permission that is given several times is merged."""
    permission = protos.Permission.read(decode_fields(b"".join(request.strings("perm"))))
    access = _ACCESS.get(permission.integer("permType"), "unknown")
    return {"permission": access, **_texts(permission, _KEY_RANGE)}
