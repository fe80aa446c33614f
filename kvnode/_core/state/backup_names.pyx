"""Remembers the names of a store's last backups, which tell the store from a copy of its disks.

A copy has the store's ID. But it lacks the name of every backup that the original has taken since,
and the original lacks the copy's (backup/registration). More than one name is kept, because a store
may be backed up into several archives.

The value "backups" in TREE_META has the last BACKUP_NAMES_MAX names, oldest first, with line feeds
between them. A snapshot leaves it out, because a restored store has a new ID.
"""

from libc.stdint cimport uint8_t

from kvnode._core.bytes.slices cimport bytes_of, slice_of
from kvnode._core.mvcc.range_reader cimport RangeReader
from kvnode._core.mvcc.records cimport exists, must
from kvnode._core.shared.codes cimport CODE_MALFORMED, CODE_OK
from kvnode._core.storage.store cimport TREE_META, StoreTxn, store_get, store_put, txn_is_open
from kvnode._core.txn.state_hash cimport EVENT_BACKUP_NAME, fold_event_with_data

from kvnode.base.versions import BACKUP_NAMES_MAX

cdef size_t name_bytes_max = 64  # part of the Raft log format

cdef kv_slice KEY = kv_slice(<const uint8_t *>b"backups", 7)


cdef list read_names(StoreTxn txn):
    cdef kv_slice value
    return bytes_of(value).split(b"\n") if exists(store_get(txn, TREE_META, KEY, &value)) else []


cdef Code add_backup_name(KeyWriter *writer, kv_slice name) except CODE_RAISED with gil:
    """Stores a name that is not empty, unless a repeated request has stored it already."""
    if name.n > name_bytes_max or b"\n" in bytes_of(name):
        return CODE_MALFORMED
    names = read_names(writer.txn)
    if bytes_of(name) not in names:
        names.append(bytes_of(name))
        value = b"\n".join(names[max(0, len(names) - BACKUP_NAMES_MAX):])
        must(store_put(writer.txn, TREE_META, KEY, slice_of(value)))
        fold_event_with_data(&writer.hash, EVENT_BACKUP_NAME, name)
    return CODE_OK


def backup_names(RangeReader reader not None):
    """Returns the names, oldest first. Errors: CorruptionError, DiskError."""
    assert txn_is_open(reader.txn), "refresh the reader first"
    return read_names(reader.txn)
