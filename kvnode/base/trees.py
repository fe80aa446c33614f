"""The table of the database's trees.

A tree is an ordered map from bytes to bytes. One module owns the layout of its keys and values
(docs/internals/storage.md). This table has what the rest of the node must know to create, check,
hash and back up a tree. `make data-rewrite` copies the numbers to _core/storage/store.pxd, for
Cython.

A released tree keeps its number and its name. A new one takes the next number, because the store
creates the trees in that order.
"""

from typing import NamedTuple

from kvnode.base.versions import FORMAT_FIRST, FORMAT_LEASE_OWNERS, FORMAT_METADATA

TREE_META = 0  # small named values: applied index, revisions, configuration
TREE_REVS = 1  # revision -> record, append-only
TREE_KEYS = 2  # key -> index entry
TREE_HIST = 3  # (key hash, revision) of every 64th version, for reads at old revisions
TREE_SESSIONS = 4  # session -> deduplication window
TREE_LEASES = 5  # lease -> lease record
TREE_LEASE_KEYS = 6  # (lease, revision) of each attached key
TREE_AUTH = 7  # users, roles and tokens
TREE_BLOCKS = 8  # the number of keys in each block of TREE_KEYS, and its changes
TREE_TAILS = 9  # continues TREE_KEYS for long keys that start alike
TREE_STAMPS = 10  # the names of authors, and messages
TREE_LEASE_OWNERS = 11  # who granted each lease
TREE_METADATA = 12  # revision -> the metadata of that version of a key


class TreeInfo(NamedTuple):
    """How the node treats a tree."""

    name: str
    """Its name in LMDB, and in the findings of the scrubber."""
    since_format: int = FORMAT_FIRST
    """A tree of a later format stays empty until that is in force. Older databases lack it."""
    store_crc: bool = True
    """The store adds a CRC to each value, and checks it at every read. In the key index, it does
    so for the values that ask for it (_core/storage/store.pxd). The other trees have CRCs of their
    own, or are indexes that the scrubber compares with the records."""
    entry_check: bool = False
    """The scrubber passes each entry to a function in _core/state/fsck. Records, keys and blocks
    have longer checks there, which read several entries at once."""
    hash_order: int = 0
    """Its position in Maintenance.Hash, from 1 on, or 0 if that leaves it out. Even an empty tree
    changes the result, so members of two versions agree only if they hash the same trees."""
    bucket: bytes = b""
    """The bucket of a snapshot file that etcd_files converts it to and from. An import
    rebuilds the indexes, and finds a lease's owner in the lease. etcd_files/buckets spreads the
    small trees meta and auth over several buckets."""


TREES = {
    TREE_META: TreeInfo("meta", hash_order=2),
    TREE_REVS: TreeInfo("revs", store_crc=False, hash_order=1, bucket=b"key"),
    TREE_KEYS: TreeInfo("keys", store_crc=False),
    TREE_HIST: TreeInfo("hist", store_crc=False, entry_check=True),
    TREE_SESSIONS: TreeInfo("sessions", hash_order=4, bucket=b"kvnode"),
    TREE_LEASES: TreeInfo(
        "leases", store_crc=False, entry_check=True, hash_order=3, bucket=b"lease"
    ),
    TREE_LEASE_KEYS: TreeInfo("lease_keys", store_crc=False, entry_check=True),
    TREE_AUTH: TreeInfo("auth", hash_order=5),
    TREE_BLOCKS: TreeInfo("blocks", store_crc=False),
    TREE_TAILS: TreeInfo("tails", store_crc=False),
    TREE_STAMPS: TreeInfo("stamps", store_crc=False, entry_check=True, bucket=b"kvnode_stamps"),
    TREE_LEASE_OWNERS: TreeInfo("lease_owners", since_format=FORMAT_LEASE_OWNERS, entry_check=True),
    TREE_METADATA: TreeInfo(
        "metadata", since_format=FORMAT_METADATA, entry_check=True, bucket=b"kvnode_metadata"
    ),
}

TREE_COUNT = len(TREES)
BUCKETS = {tree: info.bucket for tree, info in TREES.items() if info.bucket}
ENTRY_CHECKED_TREES = [tree for tree, info in TREES.items() if info.entry_check]
HASHED_TREES = sorted(
    (tree for tree, info in TREES.items() if info.hash_order),
    key=lambda tree: TREES[tree].hash_order,
)
