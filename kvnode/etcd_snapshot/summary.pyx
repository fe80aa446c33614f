"""Computes the hash, revision and key count that `etcdutl snapshot status` reports.

The hash is a CRC-32C over each bucket's name, followed by its keys and values. The keys are sorted
in a temporary file, to count them.
"""

from libc.stdint cimport uint32_t

from kvnode._core.bytes.buf cimport kv_slice
from kvnode._core.bytes.crc32c cimport kv_crc32c, kv_crc_init
from kvnode._core.codec.bucket_keys cimport ETCD_REVISION_BYTES, is_tombstone_name, main_of_name
from kvnode._core.codec.kv_messages cimport KeyValue, decode_kv
from kvnode._core.shared.codes cimport CODE_OK
from kvnode.etcd_snapshot.bolt_reader cimport BoltReader, BucketWalk
from kvnode.etcd_snapshot.key_sorter cimport KeySorter

from kvnode.base.errors import CorruptionError

kv_crc_init()


def summarize(BoltReader file not None, key_file):
    """Returns (hash, revision, number of keys). `key_file` is an empty temporary file.

    Errors: CorruptionError, OSError.
    """
    cdef uint32_t crc = 0
    cdef unsigned long long revision = 0
    cdef kv_slice key, value
    cdef KeyValue kv
    cdef BucketWalk walk
    cdef bytes name
    cdef bint is_live
    cdef unsigned long long live_count = 0
    cdef KeySorter keys = KeySorter(key_file, sizeof(is_live))
    for name in file.buckets:
        crc = kv_crc32c(crc, <const unsigned char *>name, len(name))
        walk = file.walk(name, "counting" if name == b"key" else None)
        while walk.next(&key, &value):
            crc = kv_crc32c(kv_crc32c(crc, key.p, key.n), value.p, value.n)
            if name == b"key":
                if key.n < ETCD_REVISION_BYTES or decode_kv(value.p, value.n, &kv) != CODE_OK:
                    raise CorruptionError("the database has a malformed record", file.path)
                revision = main_of_name(key)
                is_live = not is_tombstone_name(key)
                keys.add(kv.key, &is_live)
    # A key has a record for each change. The sorter keeps the last, which says whether it exists.
    keys.sort()
    while keys.next(&key, &is_live):
        live_count += is_live
    return crc, revision, live_count


def newest_revision(BoltReader file not None):
    """Returns the revision of `summarize`, without the GIL and in constant memory.

    Errors: CorruptionError.
    """
    cdef unsigned long long revision = 0
    cdef kv_slice key, value
    cdef BucketWalk walk = file.walk(b"key")
    with nogil:
        while walk.next(&key, &value):
            if key.n < ETCD_REVISION_BYTES:
                walk.raise_corruption()
            revision = main_of_name(key)
    return revision
