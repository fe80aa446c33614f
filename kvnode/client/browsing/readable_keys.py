"""Finds the keys that a user may read.

A store refuses a whole range if one key in it is forbidden. So a user who may read only some of a
folder has to read it in parts.
"""

from collections.abc import Iterable
from contextlib import suppress
from typing import Literal, NamedTuple

from kvnode.base.connections.peer_certificate import common_name
from kvnode.client.client import Client
from kvnode.client.messages import prefix_range

NO_END = b"\0"


class KeySpan(NamedTuple):
    """The keys in [start, end). As in etcd's API, the end may be NO_END."""

    start: bytes
    end: bytes

    @classmethod
    def of_key(cls, key: bytes) -> KeySpan:
        return cls(key, key + b"\0")

    def ends_after(self, key: bytes) -> bool:
        return self.end == NO_END or key < self.end


EVERYTHING = KeySpan(*prefix_range(b""))


def _end_order(end: bytes) -> tuple[bool, bytes]:
    return end == NO_END, end


def merge(spans: Iterable[KeySpan]) -> list[KeySpan]:
    """Returns sorted spans that cover the same keys, and that neither touch nor overlap."""
    merged: list[KeySpan] = []
    for span in sorted(spans):
        if merged and (merged[-1].ends_after(span.start) or merged[-1].end == span.start):
            merged[-1] = KeySpan(merged[-1].start, max(merged[-1].end, span.end, key=_end_order))
        else:
            merged.append(span)
    return merged


def within(spans: list[KeySpan], outer: KeySpan) -> list[KeySpan]:
    """Returns the parts of the spans that lie in `outer`."""
    parts = (
        KeySpan(max(outer.start, span.start), min(outer.end, span.end, key=_end_order))
        for span in spans
    )
    return [part for part in parts if part.ends_after(part.start)]


def require_read_permission(client: Client, key: bytes, range_end: bytes) -> None:
    """Tries to count a range. Errors: RequestError if the user may not read all of it."""
    client.range(key, range_end, count_only=True)


def granted_spans(
    client: Client, user: str, access: Literal["READ", "WRITE"] = "READ"
) -> list[KeySpan]:
    """Returns the ranges that a user's roles may read or write, in order. Errors: the client's."""
    roles = client.user_get(user).roles
    if "root" in roles:
        return [EVERYTHING]
    return merge(
        KeySpan(grant.key, grant.range_end) if grant.range_end else KeySpan.of_key(grant.key)
        for role in roles
        for grant in client.role_get(role).permissions
        if grant.type in (access, "READWRITE")
    )


def user_name(token: str, certificate_path: str) -> str:
    """Returns the user that a JWT or a certificate names, or "". A simple token names nobody.

    It also returns "" if neither the extra `server` nor `ui` is installed.
    """
    try:
        import jwt

        from kvnode.net.tls.certificate_fields import decode_pem_certificates, names_of
    except ImportError:
        return ""
    with suppress(jwt.InvalidTokenError, OSError, ValueError):
        if token:
            claims = jwt.decode(token.strip(), options={"verify_signature": False})
            return str(claims.get("username", ""))
        with open(certificate_path, "rb") as file:
            return common_name(names_of(decode_pem_certificates(file.read())[0].der))
    return ""
