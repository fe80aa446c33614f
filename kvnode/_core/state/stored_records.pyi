from typing import NamedTuple

from kvnode._core.storage.store_txn import ReadTxn

class StoredRecord(NamedTuple):
    position: tuple[int, int]
    is_tombstone: bool
    message: bytes
    key: bytes
    previous: tuple[int, int] | None
    chunk_count: int
    has_lost_stamp: bool
    has_lost_metadata: bool

class IndexedKey(NamedTuple):
    position: tuple[int, int]
    is_tombstone: bool
    key: bytes
    create_revision: int
    version: int
    lease: int

def encode_record_key(position: tuple[int, int]) -> bytes: ...
def may_be_chunk(key: bytes, value: bytes) -> bool: ...
def is_lease(key: bytes, value: bytes) -> bool: ...
def maybe_record(txn: ReadTxn, position: tuple[int, int]) -> StoredRecord | None: ...
def maybe_latest_position(txn: ReadTxn, key: bytes) -> tuple[int, int] | None: ...
def keys_without_record(txn: ReadTxn) -> tuple[list[IndexedKey], bool]: ...
