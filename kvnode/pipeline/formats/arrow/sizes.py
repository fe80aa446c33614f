"""Cuts record batches into slices whose JSON takes little memory.

Arrow's own `nbytes` can't tell that. A dictionary or a view stores a repeated string only once, and
a slice of either counts all the strings of the whole array.
"""

from collections.abc import Iterator, Sequence

import pyarrow as pa
from pyarrow import types

from kvnode.base.limits import MIB

SLICE_ROWS = 1000
SLICE_BYTES = MIB
VALUE_BYTES_MIN = 8  # even a null takes this much memory
_INTS_PER_VIEW = 4  # the first is the length


def slices_of(batch: pa.RecordBatch) -> Iterator[tuple[pa.RecordBatch, int]]:
    """Yields all rows in slices, each with its size. Only a single row exceeds SLICE_BYTES."""
    for start in range(0, len(batch), SLICE_ROWS):
        yield from _halved(batch.slice(start, SLICE_ROWS))


def _halved(rows: pa.RecordBatch) -> Iterator[tuple[pa.RecordBatch, int]]:
    size = sum(map(_expanded_bytes, rows.columns))
    if size <= SLICE_BYTES or len(rows) == 1:
        yield rows, size
    else:
        yield from _halved(rows.slice(0, len(rows) // 2))
        yield from _halved(rows.slice(len(rows) // 2))


def _expanded_bytes(array: pa.Array) -> int:
    """Returns about how much memory the values take if none of them is shared."""
    kind = array.type
    if isinstance(array, pa.ExtensionArray):
        return _expanded_bytes(array.storage)
    if types.is_struct(kind):
        return sum(map(_expanded_bytes, array.flatten()))
    if types.is_map(kind):
        return _expanded_bytes(array.cast(pa.list_(kind.field(0))))
    if types.is_nested(kind):
        return _expanded_bytes(array.flatten())
    size = VALUE_BYTES_MIN * len(array)
    if types.is_dictionary(kind):
        lengths = _lengths(array.dictionary)
        indices = array.indices.drop_null().to_pylist() if lengths else ()
        return size + sum(lengths[index] for index in indices)
    if _is_view(kind):
        return size + sum(_lengths(array))
    return max(size, int(array.nbytes))


def _is_view(kind: pa.DataType) -> bool:
    return kind in (pa.string_view(), pa.binary_view())


def _lengths(array: pa.Array) -> Sequence[int]:
    """Returns the bytes of each string or binary value. It is empty for other types."""
    if not len(array):
        return ()
    if _is_view(array.type):  # pyarrow has no function for their lengths
        views = array.buffers()[1].slice(0, 4 * _INTS_PER_VIEW * (array.offset + len(array)))
        return memoryview(views).cast("i")[_INTS_PER_VIEW * array.offset :: _INTS_PER_VIEW]
    from pyarrow import compute  # slow to import, and only dictionaries need it

    try:
        lengths = compute.binary_length(array).cast(pa.int64())
    except pa.ArrowNotImplementedError:
        return ()
    return memoryview(lengths.buffers()[1]).cast("q")
