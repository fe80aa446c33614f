"""The format of bbolt's files, version 2. Numbers are little-endian; pages are numbered from 0.

    page     0 u64 number  8 u16 kind  10 u16 entries  12 u32 overflow pages
             16 entry headers, then keys and values
    branch   0 u32 key offset, relative to this header  4 u32 key length  8 u64 child page
    leaf     0 u32 flags (1: a bucket)  4 u32 key offset, relative to this header  8 u32 key length
             12 u32 value length. The value follows the key
    bucket   0 u64 root page  8 u64 sequence. This is the value of an entry in the root tree. If the
             root page is 0, the bucket's only page follows inline
    meta     16 u32 magic  20 u32 version  24 u32 page size  28 u32 zero  32 root bucket
             48 u64 freelist page  56 u64 pages in the file  64 u64 transaction
             72 u64 FNV-1a of bytes 16 to 71. Pages 0 and 1 are meta pages; the newer valid one wins

Example, the entry "a" = "1" and the start of its leaf, page 3:

    0300000000000000 0200 0100 00000000 | 00000000 10000000 01000000 01000000 | 61 31
"""

from libc.stdint cimport uint8_t, uint16_t, uint32_t, uint64_t

cdef enum:
    BOLT_HEAD_BYTES = 16  # size of a page header and of an entry header
    BOLT_BRANCH = 1
    BOLT_LEAF = 2
    BOLT_META = 4
    BOLT_FREE = 16
    BOLT_BUCKET = 1  # flag of a leaf's entry
    BOLT_BUCKET_BYTES = 16
    BOLT_MAGIC = 0xED0CDAED
    BOLT_VERSION = 2
    BOLT_META_PAGES = 2

cdef packed struct PageHeader:
    uint64_t number
    uint16_t kind, count
    uint32_t overflow

cdef packed struct BranchEntry:
    uint32_t offset, key_bytes
    uint64_t child

cdef packed struct LeafEntry:
    uint32_t flags, offset, key_bytes, value_bytes

cdef packed struct BoltMeta:
    uint32_t magic, version, page_bytes, zero
    uint64_t root, sequence, freelist, pages, transaction, checksum


cdef inline uint64_t fnv1a(const void *p, size_t n) noexcept nogil:
    cdef uint64_t h = 0xCBF29CE484222325u
    cdef size_t i
    for i in range(n):
        h = (h ^ (<const uint8_t *>p)[i]) * <uint64_t>0x100000001B3u
    return h


cdef inline uint64_t meta_checksum(const BoltMeta *meta) noexcept nogil:
    return fnv1a(meta, sizeof(BoltMeta) - sizeof(uint64_t))
