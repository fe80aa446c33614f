"""Logs who changed users, roles and members, and who compacted. Caller: server/applier/open_state.

The authors are in the Raft log, so every member writes these lines when it applies the change. A
member that replays its log after a crash writes some again, with the same `index`.

Invariant: only the fields in _LINES are logged, so a line never has a password or its hash.
"""

from __future__ import annotations

import logging
from contextlib import suppress

from kvnode._core.codec.messages import decode_fields
from kvnode.base import protos
from kvnode.base.authors import ADDRESS, CERTIFICATE, USER
from kvnode.base.codes import USER_NODE, Kind
from kvnode.base.errors import DecodeError
from kvnode.base.log_text import log_text
from kvnode.net.members import Member, decode_author
from kvnode.state.members import MemberTable

log = logging.getLogger("applier")

_AUTHOR_KINDS = {USER: "user", CERTIFICATE: "certificate", ADDRESS: "unverified address"}
_AUTOMATIC = {"author": "kvnode", "author-kind": "automatic"}
_ACCESS = {0: "READ", 1: "WRITE", 2: "READWRITE"}
_LINES: dict[int, tuple[str, ...]] = {
    Kind.COMPACT: ("compacted the history",),
    Kind.AUTH_ENABLE: ("enabled authentication",),
    Kind.AUTH_DISABLE: ("disabled authentication",),
    Kind.USER_ADD: ("added a user", "user-name"),
    Kind.USER_DELETE: ("deleted a user", "user-name"),
    Kind.USER_CHANGE_PASSWORD: ("changed a password of a user", "user-name"),
    Kind.USER_GRANT_ROLE: ("granted a role to a user", "user-name", "role-name"),
    Kind.USER_REVOKE_ROLE: ("revoked a role from a user", "user-name", "role-name"),
    Kind.ROLE_ADD: ("created a role", "role-name"),
    Kind.ROLE_DELETE: ("deleted a role", "role-name"),
    Kind.ROLE_GRANT_PERMISSION: ("granted a permission to a role", "role-name"),
    Kind.ROLE_REVOKE_PERMISSION: (
        "revoked a permission from a role", "role-name", "key", "range-end"),
}
"""The message, and the names of the request's first fields."""

Fields = dict[str, object]


def log_request(index: int, kind: int, body: bytes, user: int, name: bytes, origin: bytes) -> None:
    """Logs one of `Machine.audited`. `origin` is the author of the client's connection."""
    message, *names = _LINES[kind]
    fields: Fields = {}
    with suppress(DecodeError):     # a line must never stop the applier
        parts = decode_fields(body)
        fields |= _texts(parts, dict(enumerate(names, 1)))
        if kind == Kind.COMPACT:
            fields["revision"] = _number(parts, protos.CompactionRequest.numbers["revision"])
        elif kind == Kind.ROLE_GRANT_PERMISSION:
            fields |= _permission_fields(parts)
    fields |= _AUTOMATIC if user == USER_NODE else _author_fields(USER + name if name else origin)
    if name and origin:
        fields["via"] = log_text(origin[1:])
    log.info(message, extra={"fields": fields | {"index": index}})


def log_members(index: int, old: MemberTable, new: MemberTable, context: bytes) -> None:
    """Logs what a configuration change did. The founders are not logged."""
    author = decode_author(context)
    by = {**(_author_fields(author) if author else _AUTOMATIC), "index": index}
    if old.format and new.format != old.format:
        log.info("finished the upgrade", extra={"fields": {"format": new.format, **by}})
    if not old.members:
        return
    for member in sorted(old.members.keys() | new.members.keys()):
        before, after = old.members.get(member), new.members.get(member)
        message = _member_message(before, after)
        row = after or before
        if message and row:
            fields = {
                "member": f"{member:x}", "name": log_text(row.name.encode()),
                "peer-urls": log_text(",".join(row.peer_urls).encode()), "learner": row.learner,
                **by}
            log.info(message, extra={"fields": fields})


def _member_message(before: Member | None, after: Member | None) -> str:
    if before is None or after is None:
        return "added member" if after else "removed member"
    if before.learner and not after.learner:
        return "promoted member"
    return "updated member" if before.peer_urls != after.peer_urls else ""


def _author_fields(author: bytes) -> Fields:
    return {"author": log_text(author[1:]) or "unknown",
            "author-kind": _AUTHOR_KINDS.get(author[:1], "unknown")}


def _texts(parts: list[tuple[int, int | bytes]], names: dict[int, str]) -> Fields:
    return {names[number]: log_text(value) for number, value in parts
            if number in names and isinstance(value, bytes)}


def _permission_fields(request: list[tuple[int, int | bytes]]) -> Fields:
    """As in protobuf, a permission that is given several times is merged."""
    wanted = protos.AuthRoleGrantPermissionRequest.numbers["perm"]
    permission = decode_fields(b"".join(
        value for number, value in request if number == wanted and isinstance(value, bytes)))
    numbers = protos.Permission.numbers
    return {"permission": _ACCESS.get(_number(permission, numbers["permType"]), "unknown"),
            **_texts(permission, {numbers["key"]: "key", numbers["range_end"]: "range-end"})}


def _number(parts: list[tuple[int, int | bytes]], wanted: int) -> int:
    """Returns an integer field. As in protobuf, the last one counts."""
    return next((value for number, value in reversed(parts)
                 if number == wanted and isinstance(value, int)), 0)
