# cython: boundscheck=True, wraparound=True
"""Stores users, roles and tokens in TREE_AUTH.

The layout of TREE_AUTH. Integers are little-endian unless marked BE:

    "u" name            u32 number, authpb.User
    "r" name            authpb.Role
    "n" u32 number BE   u32 tokens, name of the user who has it
    "t" SHA-256         u32 number, u64 index, u32 idle
                        a token; only its SHA-256 is stored
    "o" u32 number BE, u64 index BE, SHA-256        a user's tokens, least recently used first
    "next"              u32 the next user's number

A token's `index` (`last_used_index` in the code) is that of the last entry that reported the token
as in use, and `idle` is how many milliseconds it had been unused at that point.

Example: the user `al` without password and roles, number 1:

    75 61 6c  ->  01000000 0a 02 61 6c 22 02 08 01

This module uses Python objects, because its operations are rare or cached by the caller.
"""

import struct

from libc.stdint cimport uint8_t, uint32_t

from kvnode._core.bytes.buf cimport kv_slice
from kvnode._core.bytes.slices cimport bytes_of, slice_of
from kvnode._core.mvcc.user_numbers cimport USER_KEY_BYTES, USER_NAME_AT, user_number_key
from kvnode._core.storage.store cimport (
    STATUS_NOT_FOUND,
    STATUS_OK,
    ST_KEY_MAX,
    TREE_AUTH,
    Status,
    TreeScan,
    scan_close,
    scan_next,
    scan_range,
    store_delete,
    store_get,
    store_put,
)

from kvnode._core.shared import metrics
from kvnode.base.errors import DiskError

USER = b"u"
ROLE = b"r"
NUMBER = b"n"
TOKEN = b"t"
OLDEST = b"o"
NEXT = b"next"
OLDEST_VALUE = b"\0"  # the key says everything

TOKEN_RECORD = struct.Struct("<IQI")


# --- keys and records -----------------------------------------------------------------------------
# A decoder reads missing bytes as zeros. So `kvnode verify` can go on after a short record.

def split_key(key):
    """Returns a key's kind, such as USER or NEXT, and the rest of the key."""
    return (NEXT, b"") if key == NEXT else (key[:1], key[1:])


def encode_user(number, message):
    return number.to_bytes(4, "little") + message


def decode_user(record):
    """Returns the user's number and its encoded authpb.User."""
    return int.from_bytes(record[:4], "little"), record[4:]


def number_key(uint32_t number):
    cdef uint8_t space[USER_KEY_BYTES]
    return bytes_of(user_number_key(space, number))


def number_in_key(key):
    """Returns the user's number in a key of the kind NUMBER or OLDEST."""
    return int.from_bytes(key[1:5], "big")


def encode_number(token_count, name):
    return token_count.to_bytes(USER_NAME_AT, "little") + name


def decode_number(record):
    """Returns the count of tokens and the name of the user who has the number."""
    return int.from_bytes(record[:USER_NAME_AT], "little"), record[USER_NAME_AT:]


def encode_token(number, last_used_index, idle_ms):
    return TOKEN_RECORD.pack(number, last_used_index, idle_ms)


def decode_token(record):
    """Returns (the user's number, last_used_index, idle_ms)."""
    return TOKEN_RECORD.unpack_from(record.ljust(TOKEN_RECORD.size, b"\0"))


def oldest_prefix(number):
    """Returns what the keys in a user's list of tokens start with."""
    return OLDEST + number.to_bytes(4, "big")


def oldest_key(number, last_used_index, token):
    return oldest_prefix(number) + last_used_index.to_bytes(8, "big") + token


def token_in_key(key):
    """Returns the token's SHA-256 in a key of the kind OLDEST."""
    return key[1 + 4 + 8:]


def encode_next(number):
    return number.to_bytes(4, "little")


def decode_next(record):
    return int.from_bytes(record, "little")


# --- the tree -------------------------------------------------------------------------------------

cdef bint check_found(Status status, str verb) except -1:
    """Returns whether a store operation found its key. Raises DiskError if it failed."""
    if status != STATUS_OK and status != STATUS_NOT_FOUND:
        metrics.FAILED_READS.add(verb == "read")
        raise DiskError(f"cannot {verb} the stored users")
    return status == STATUS_OK


cdef class AuthTree:
    """A view of TREE_AUTH in a transaction that the caller owns. Errors: DiskError."""

    cdef void attach(self, StoreTxn txn) noexcept:
        """Takes the place of a constructor, which can't receive pointers."""
        self.txn = txn

    cpdef bytes get(self, bytes key):
        cdef kv_slice value
        cdef Status status = store_get(self.txn, TREE_AUTH, slice_of(key), &value)
        return bytes_of(value) if check_found(status, "read") else None

    cpdef put(self, bytes key, bytes value):
        if store_put(self.txn, TREE_AUTH, slice_of(key), slice_of(value)) != STATUS_OK:
            raise DiskError("cannot write the stored users")

    cpdef delete(self, bytes key):
        check_found(store_delete(self.txn, TREE_AUTH, slice_of(key)), "write")

    cpdef list scan(self, bytes prefix, int limit=0):
        """Returns [(key without `prefix`, value)] in key order. A limit of 0 means all."""
        cdef bytes end = records_end(prefix)
        cdef TreeScan scan = scan_range(self.txn, TREE_AUTH, slice_of(prefix), slice_of(end))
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


cdef AuthTree auth_tree(StoreTxn txn):
    cdef AuthTree tree = AuthTree.__new__(AuthTree)
    tree.attach(txn)
    return tree
