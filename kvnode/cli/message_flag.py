"""The flag -m, and a put and a delete that carry its message. Callers: etcdctl/kv, pipeline/.

Only a Publish has a message. It names single keys and returns no old values. So these functions
read what they need first, and the Publish is refused with CONFLICT if that has changed.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import TYPE_CHECKING, TypeVar

from kvnode.base.codes import Code
from kvnode.base.errors import RequestError
from kvnode.base.limits import MESSAGE_BYTES_MAX, MIB, PUBLISH_BYTES_MAX, PUBLISH_CHANGES_MAX
from kvnode.cli.fault import Fault
from kvnode.cli.flags import Flag
from kvnode.cli.output.stdio import report
from kvnode.client.messages import RangeGuard
from kvnode.client.results import DeleteResult, PutResult

if TYPE_CHECKING:
    from kvnode.client.client import Client

T = TypeVar("T")

MESSAGE_LOST = "Warning: the message is not stored, because this server is not kvnode"
_ATTEMPTS = 6
_CUT = "..."
_WITHOUT = "run the command without -m"


def _parse_message(text: str) -> str:
    """Repairs and shortens the text, because a CI job must not fail over its commit message."""
    text = os.fsencode(text).decode(errors="replace")
    if len(text.encode()) <= MESSAGE_BYTES_MAX:
        return text
    report(f"Note: the message is shortened to {MESSAGE_BYTES_MAX:,} bytes")
    return text.encode()[: MESSAGE_BYTES_MAX - len(_CUT)].decode(errors="ignore") + _CUT


MESSAGE = Flag(
    "message m", "Why the change is made; `kvnode history` shows it", parse=_parse_message
)


def write(message: str, publish: Callable[[], T], plain: Callable[[], T]) -> T:
    """Calls `publish` if there is a message and the server can store it, and otherwise `plain`."""
    if not message:
        return plain()
    for _ in range(_ATTEMPTS):
        try:
            return publish()
        except RequestError as error:
            if error.code == Code.UNKNOWN_KIND:
                report(MESSAGE_LOST)
                return plain()
            if error.code != Code.CONFLICT:
                raise
    raise Fault(
        f"nothing was written, because someone else changed the keys during each of "
        f"{_ATTEMPTS} attempts",
        hint=f"try again, or {_WITHOUT}",
    )


def put(
    client: Client,
    message: str,
    key: bytes,
    value: bytes,
    lease: int,
    prev_kv: bool,
    ignore_value: bool,
    ignore_lease: bool,
) -> PutResult:
    """Does what `Client.put` does. Each of the three switches needs read permission."""
    if ignore_lease and lease:
        raise RequestError(Code.LEASE_PROVIDED)
    stored = None
    compared_at = 0
    guards = []
    if prev_kv or ignore_value or ignore_lease:
        found = client.range(key)
        compared_at = found.revision
        guards = [RangeGuard(key, b"", found.count)]
        if found.kvs:
            stored = found.kvs[0]
            value = stored.value if ignore_value else value
            lease = stored.lease if ignore_lease else lease
        elif ignore_value or ignore_lease:
            raise RequestError(Code.KEY_NOT_FOUND)
    done = client.publish(
        {key: value}, leases={key: lease}, compared_at=compared_at, guards=guards, message=message
    )
    return PutResult(header=done.header, prev_kv=stored if prev_kv else None)


def delete(
    client: Client, message: str, key: bytes, range_end: bytes, prev_kv: bool
) -> DeleteResult:
    """Does what `Client.delete` does, and needs read permission.

    A key with a lease that is created between the read and the write stays, as guards ignore it.
    """
    # With keys_only, etcd 3.7 and kvnode 0.1 would hide the leases.
    found = client.range(key, range_end, limit=PUBLISH_CHANGES_MAX)
    size = sum(len(stored.key) + len(stored.value) for stored in found.kvs)
    if found.more or size > PUBLISH_BYTES_MAX:
        raise Fault(
            f"nothing was deleted, because at most {PUBLISH_CHANGES_MAX:,} keys and "
            f"{PUBLISH_BYTES_MAX // MIB} MiB can share a message",
            hint=_WITHOUT,
        )
    header = found.header
    if found.kvs:
        unleased = len([stored for stored in found.kvs if not stored.lease])
        header = client.publish(
            {},
            [stored.key for stored in found.kvs],
            compared_at=found.revision,
            message=message,
            guards=[RangeGuard(key, range_end, unleased)] if range_end else [],
        ).header
    return DeleteResult(header=header, deleted=found.count, prev_kvs=found.kvs if prev_kv else [])
