"""The file from which a mirror or `kvnode exec` starts while the store is down.

The file has the mirror's last saved contents, so that a program can start with stale settings
instead of none.

    line 1    "kvnode cache 1", where 1 is the format
    line 2    the CRC-32 of everything after this line, in hexadecimal
    line 3    JSON: prefix, endpoints, revision, time in seconds since 1970, and optionally
              the metadata of the keys that have some, in hexadecimal, by their position
    the rest  for each key a _RECORD, then the key, then the value

Invariants:
  1. A file is used only if it is intact, is for the same prefix, and nobody else can have written
     it. A store that is down can't name its cluster, so the file must also share an endpoint with
     the client. Ports count, because tunnels to different clusters all start on localhost.
  2. A failure to write is logged and never raised, because the mirror itself is still right.
"""

import json
import logging
import os
import struct
import time
import zlib
from collections.abc import Iterable
from typing import NamedTuple

from kvnode.base.errors import CallerError, UnavailableError
from kvnode.base.files.atomic_file import atomic_file
from kvnode.base.files.safe_paths import locate
from kvnode.client.results import KeyValue

FORMAT = 1
_MAGIC = b"kvnode cache "
_RECORD = struct.Struct("<IIqqqq")
"""The lengths of key and value, create_revision, mod_revision, version and lease."""


class Contents(NamedTuple):
    """The keys of a prefix at one revision. They were current at `time`, in seconds since 1970."""

    kvs: list[KeyValue]
    revision: int
    time: float


def _encode_record(kv: KeyValue) -> bytes:
    head = _RECORD.pack(
        len(kv.key), len(kv.value), kv.create_revision, kv.mod_revision, kv.version, kv.lease
    )
    return head + kv.key + kv.value


def _in_words(seconds: float) -> str:
    """Returns text such as 3d4h, 2h0m, 5m10s or 7s."""
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    days, hours = divmod(hours, 24)
    if days:
        return f"{days}d{hours}h"
    if hours:
        return f"{hours}h{minutes}m"
    return f"{minutes}m{rest}s" if minutes else f"{rest}s"


class MirrorCache:
    """The cache file at `path`, for one prefix of the cluster at `endpoints`.

    endpoints: the HOST:PORT of each member, or else a name for the SRV records that list them.
    """

    def __init__(self, path: str, prefix: bytes, endpoints: Iterable[str]) -> None:
        self.path = os.path.abspath(path)
        self._prefix = prefix.decode(errors="surrogateescape")
        self._endpoints = sorted(set(endpoints))
        self._failure = ""

    def save(self, contents: Contents) -> None:
        """Replaces the file, with mode 0600. Blocking: until it is on the disk."""
        head = {
            "prefix": self._prefix,
            "endpoints": self._endpoints,
            "revision": contents.revision,
            "time": contents.time,
            "metadata": {
                at: kv.metadata.hex() for at, kv in enumerate(contents.kvs) if kv.metadata
            },
        }
        body = b"".join([json.dumps(head).encode(), b"\n", *map(_encode_record, contents.kvs)])
        data = b"%s%d\n%08x\n%s" % (_MAGIC, FORMAT, zlib.crc32(body), body)
        try:
            with (
                locate(self.path, follow_last=False) as location,
                atomic_file(location, shared=True) as file,
            ):
                file.write(data)
            self._failure = ""
        except OSError as error:
            if self._failure != error.strerror:
                self._failure = error.strerror or ""
                logging.getLogger("kvnode").warning(
                    "cannot write the cache %s: %s", self.path, error.strerror
                )

    def fall_back(self, outage: UnavailableError) -> Contents:
        """Reads the file, and warns of its age. Errors: UnavailableError if it can't be used."""
        try:
            contents = self.load()
        except CallerError as error:
            raise UnavailableError(f"{outage}; and {error}") from outage
        logging.getLogger("kvnode").warning(
            "the keys under %r are stale: the cache %s has revision %d, and is %s old (%s)",
            self._prefix,
            self.path,
            contents.revision,
            _in_words(max(0.0, time.time() - contents.time)),
            outage,
        )
        return contents

    def load(self) -> Contents:
        """Reads the file. Errors: CallerError, which says why it can't be used."""
        line, _, records = self._read_body().partition(b"\n")
        head = json.loads(line)
        if head["prefix"] != self._prefix:
            raise self._unusable(f"it holds the prefix {head['prefix']!r}")
        if not set(head["endpoints"]) & set(self._endpoints):
            raise self._unusable(f"it may be from another cluster: {', '.join(head['endpoints'])}")
        kvs: list[KeyValue] = []
        metadata = head.get("metadata", {})
        at = 0
        while at < len(records):
            key_size, size, created, modified, version, lease = _RECORD.unpack_from(records, at)
            key_at = at + _RECORD.size
            value_at = key_at + key_size
            at = value_at + size
            kvs.append(
                KeyValue(
                    key=records[key_at:value_at],
                    value=records[value_at:at],
                    version=version,
                    create_revision=created,
                    mod_revision=modified,
                    lease=lease,
                    stamp=None,
                    metadata=bytes.fromhex(metadata.get(str(len(kvs)), "")),
                )
            )
        return Contents(kvs, head["revision"], head["time"])

    def _read_body(self) -> bytes:
        try:
            with open(self.path, "rb") as file:
                status = os.fstat(file.fileno())
                if status.st_uid not in (0, os.geteuid()) or status.st_mode & 0o022:
                    raise self._unusable("another user may have written it")
                first = file.readline().strip()
                checksum = file.readline()
                body = file.read()
        except OSError as error:
            raise self._unusable(str(error.strerror)) from None
        format = first.removeprefix(_MAGIC)
        if format.isdigit() and format != b"%d" % FORMAT:
            raise self._unusable(f"it has format {format.decode()}, and this kvnode reads {FORMAT}")
        if not format.isdigit() or checksum != b"%08x\n" % zlib.crc32(body):
            raise self._unusable("it is corrupt")
        return body

    def _unusable(self, why: str) -> CallerError:
        return CallerError(f"the cache {self.path} can't be used: {why}")
