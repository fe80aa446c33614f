"""Fuzzes the etcd database reader, which must yield sorted entries or raise CorruptionError.

Run by the tests with seeded mutations, or under atheris: `python -m tests.fuzz.fuzz_bolt_reader`.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import sys
from collections.abc import Iterator

from kvnode._core.etcd_files.bolt_reader import BoltReader
from kvnode.base.errors import CorruptionError
from kvnode.base.system.system_calls import memfd_create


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


def fuzz(data: bytes) -> None:
    try:
        with opened(data) as file:
            for name in file.buckets:
                keys = [key for key, _, _ in file.walk(name)]
                assert keys == sorted(set(keys))
    except CorruptionError:
        return


if __name__ == "__main__":
    import atheris

    atheris.Setup(sys.argv, fuzz)
    atheris.Fuzz()
