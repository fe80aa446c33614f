from collections.abc import Iterable, Sequence
from typing import Any

def encode_group(
    requests: Sequence[tuple[int, bytes]],
    flags: int = 0,
    user: int = 0,
    session: int = 0,
    sequence: int = 0,
    lowest: int = 0,
    member: int = 0,
    incarnation: int = 0,
    slot: int = 0,
    stored_max: int = 0,
    time_ms: int = 0,
    author: bytes = b"",
) -> bytes: ...
def build_batch(groups: Iterable[dict[str, Any]], format: int = ...) -> bytes: ...
def is_batch(data: bytes) -> bool: ...
def batch_format(batch: bytes) -> int: ...
def merge(
    batches: Sequence[bytes], time_ms: int = 0, format: int = ..., stored_max: int = 0
) -> bytes: ...
