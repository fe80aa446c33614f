from collections.abc import Iterable, Sequence

def decode_fields(
    message: bytes, error: type[Exception] = ...
) -> list[tuple[int, int | bytes]]: ...
def encode_put(
    key: bytes,
    value: bytes,
    lease: int = 0,
    prev_kv: bool = False,
    ignore_value: bool = False,
    ignore_lease: bool = False,
) -> bytes: ...
def encode_guard(key: bytes, range_end: bytes, count: int, allow_new: bool) -> bytes: ...
def encode_lease(id: int, keys: bool = False) -> bytes: ...
def encode_checkpoints(points: Iterable[tuple[int, int]]) -> bytes: ...
def encode_range(
    key: bytes,
    range_end: bytes = b"",
    limit: int = 0,
    revision: int = 0,
    sort_order: int = 0,
    sort_target: int = 0,
    serializable: bool = False,
    keys_only: bool = False,
    count_only: bool = False,
    min_mod_revision: int = 0,
    max_mod_revision: int = 0,
    min_create_revision: int = 0,
    max_create_revision: int = 0,
) -> bytes: ...
def encode_delete_range(key: bytes, range_end: bytes = b"", prev_kv: bool = False) -> bytes: ...
def encode_compare(
    key: bytes,
    result: int,
    target: int,
    operand: int | bytes | None = None,
    range_end: bytes = b"",
) -> bytes: ...
def encode_op(kind: int, request: bytes) -> bytes: ...
def encode_txn(
    compare: Iterable[bytes] = (), success: Iterable[bytes] = (), failure: Iterable[bytes] = ()
) -> bytes: ...
def encode_batch(messages: Iterable[bytes]) -> bytes: ...
def encode_put_batch(keys: Sequence[bytes], values: Sequence[bytes]) -> bytes: ...
