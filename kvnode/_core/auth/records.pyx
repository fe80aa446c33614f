# cython: boundscheck=True, wraparound=True
"""Stores users, roles and tokens in TREE_AUTH.

The layout of TREE_AUTH. Integers are little-endian unless marked BE:

    "u" name            u32 number, authpb.User
    "r" name            authpb.Role
    "n" u32 number BE   u32 tokens, name of the user who has it
    "t" SHA-256         u32 number, u64 stamp, u32 idle
                        a token; only its SHA-256 is stored
    "o" u32 number BE, u64 stamp BE, SHA-256        a user's tokens, least recently used first
    "next"              u32 the next user's number

A user number is never reused. A password change assigns a new number, which invalidates earlier
logins on every member. `stamp` is the index of the last entry that reported the token as in use,
and `idle` is how many milliseconds it had been unused at that point.

Example: the user `al` without password and roles, number 1:

    75 61 6c  ->  01000000 0a 02 61 6c 22 02 08 01

This module uses Python objects, because its operations are rare or cached by the caller.
"""

from kvnode._core.bytes.buf cimport kv_slice
from kvnode._core.bytes.slices cimport bytes_of, slice_of
from kvnode._core.storage.store cimport (
    ST_KEY_MAX,
    ST_NOTFOUND,
    ST_OK,
    TREE_AUTH,
    TreeScan,
    scan_close,
    scan_next,
    scan_range,
)

from kvnode.base.errors import DiskError

USER = b"u"
ROLE = b"r"
NUMBER = b"n"
TOKEN = b"t"
OLDEST = b"o"
NEXT = b"next"


cdef bint check_found(int status, str verb) except -1:
    """Returns whether a store operation found its key. Raises DiskError if it failed."""
    if status != ST_OK and status != ST_NOTFOUND:
        raise DiskError(f"cannot {verb} the stored users")
    return status == ST_OK


cdef class AuthTree:
    """A view of TREE_AUTH in a transaction that the caller owns. Errors: DiskError."""

    cdef void attach(self, const kv_store *ops, void *txn) noexcept:
        """Takes the place of a constructor, which can't receive pointers."""
        self.ops = ops
        self.txn = txn

    cpdef bytes get(self, bytes key):
        cdef kv_slice value
        cdef int status = self.ops.get(self.txn, TREE_AUTH, slice_of(key), &value)
        return bytes_of(value) if check_found(status, "read") else None

    cpdef put(self, bytes key, bytes value):
        if self.ops.put(self.txn, TREE_AUTH, slice_of(key), slice_of(value)) != ST_OK:
            raise DiskError("cannot write the stored users")

    cpdef delete(self, bytes key):
        check_found(self.ops.delete(self.txn, TREE_AUTH, slice_of(key)), "write")

    cpdef list scan(self, bytes prefix, int limit=0):
        """Returns [(key without `prefix`, value)] in key order. A limit of 0 means all."""
        cdef bytes end = records_end(prefix)
        cdef TreeScan scan = scan_range(
            self.ops, self.txn, TREE_AUTH, slice_of(prefix), slice_of(end)
        )
        out = []
        try:
            while (limit <= 0 or len(out) < limit) and scan_next(&scan):
                out.append((bytes_of(scan.key)[len(prefix):], bytes_of(scan.value)))
        finally:
            check_found(scan_close(&scan), "read")
        return out


def records_end(bytes prefix not None):
    """Returns the end of a scan over the records whose keys start with `prefix`."""
    return prefix.ljust(ST_KEY_MAX + 1, b"\xff")


cdef AuthTree auth_tree(const kv_store *ops, void *txn):
    cdef AuthTree tree = AuthTree.__new__(AuthTree)
    tree.attach(ops, txn)
    return tree
