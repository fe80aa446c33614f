"""Fuzzes the etcd database reader, which must yield sorted entries or raise CorruptionError."""

import contextlib
import hashlib
import os
from collections.abc import Iterator

from kvnode.base.errors import CorruptionError
from kvnode.base.system.system_calls import memfd_create
from kvnode.etcd_snapshot.bolt_reader import BoltReader
from tests.support.files.etcd_databases import database


@contextlib.contextmanager
def opened(data: bytes) -> Iterator[BoltReader]:
    """Opens `data` as a BoltReader."""
    fd = memfd_create("database")
    try:
        os.write(fd, data)
        yield BoltReader(fd, len(data))
    finally:
        os.close(fd)


def with_checksum(data: bytes) -> bytes:
    """Appends the SHA-256 checksum that ends an etcd snapshot."""
    return data + hashlib.sha256(data).digest()


def seeds() -> list[bytes]:
    return [database(), database(keys=150)]


def fuzz(data: bytes) -> None:
    try:
        with opened(data) as file:
            for name in file.buckets:
                keys = [key for key, _, _ in file.walk(name)]
                assert keys == sorted(set(keys))
    except CorruptionError:
        return
