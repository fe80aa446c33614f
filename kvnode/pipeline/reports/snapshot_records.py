"""Reads the records of a snapshot file, for `kvnode du --snapshot`."""

from collections.abc import Callable, Iterator

from kvnode._core.codec.bucket_keys import revision_of_name
from kvnode.base.errors import CorruptionError, DecodeError
from kvnode.base.limits import MIB
from kvnode.client.results import KeyValue
from kvnode.etcd_snapshot.database_file import EtcdDatabaseFile

_RECORD_OVERHEAD_BYTES = 33  # its revision, and its entry in a page


def read_records(
    source: EtcdDatabaseFile, progress: Callable[[int, int], None]
) -> Iterator[list[KeyValue]]:
    """Yields all versions of all keys, the oldest first. A deletion has version 0.

    `progress` receives the number of records so far, and an estimate of their total.
    Errors: CorruptionError.
    """
    page: list[KeyValue] = []
    count = size = page_end = 0
    for name, data, _ in source.file.walk(b"key"):
        try:
            record = KeyValue.decode(data)
        except DecodeError:
            raise CorruptionError("a record is malformed", str(source.path)) from None
        if not record.version:  # a deletion holds only its key
            record.mod_revision = revision_of_name(name)
        page.append(record)
        size += len(data) + _RECORD_OVERHEAD_BYTES
        if size > page_end:
            count += len(page)
            progress(count, count * max(source.bytes, size) // size)
            yield page
            page = []
            page_end = size + MIB
    yield page
