"""The keys in the large buckets of a snapshot file, called names to tell them from clients' keys.

etcd_files defines bbolt bucket, and _core/mvcc defines record, `main` and `sub`. The names are:

    a record    u64 BE main, "_", u64 BE sub, and "t" if it is a tombstone
    a lease     u64 BE ID
    a stamp     u64 BE revision
    a session   "s", and its key in TREE_SESSIONS

Example: the first record of revision 2 is `0000000000000002 5f 0000000000000000`. etcd uses that
form in HashKV too, and for the compact revision. The functions for C are in bucket_keys.pxd.
"""

from kvnode._core.bytes.slices cimport bytes_of


def name_of_revision(uint64_t revision):
    """Returns the name of a revision's first record."""
    cdef uint8_t space[ETCD_REVISION_BYTES + 1]
    return bytes_of(etcd_record_name(space, revision, sub=0, tombstone=False))


def revision_of_name(name):
    """Returns the revision in a record's name, or 0 for an empty name."""
    return int.from_bytes(name[:8], "big")
