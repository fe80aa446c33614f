"""Reads the rows of a Parquet file, a few at a time.

pyarrow is not trusted to notice a corrupt file. It takes a page that it can't use for the end of
its column, so the rows are counted.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial

import pyarrow as pa
from pyarrow import types
from pyarrow.parquet import ParquetFile

from kvnode.base.limits import MIB
from kvnode.pipeline.formats.arrow.parquet_types import checked_schema
from kvnode.pipeline.formats.arrow.record_batches import is_used, read_batches
from kvnode.pipeline.formats.arrow.sizes import SLICE_BYTES, SLICE_ROWS, VALUE_BYTES_MIN
from kvnode.pipeline.formats.key_template import KeyTemplate, describe_fields
from kvnode.pipeline.formats.reading import EXPANSION_FACTOR, Allowance, FormatError, RowBlock
from kvnode.pipeline.formats.row_fields import Partition
from kvnode.pipeline.spool import TemporaryFile

_COMPRESSION_FACTOR = 10
"""Parquet is compressed, and stores nulls in no space. So it may expand this much more than CSV."""
_MEASURED_ROWS = 32
"""Rows of an unknown size are read this many at a time. That adds 0.25 s for a million."""
_BATCH_BYTES = 4 * SLICE_BYTES

_CORRUPT = (
    "this is no complete Parquet file, it is corrupt, or pyarrow can't read its values; "
    "write or copy it again"
)
_ENCRYPTED = "this Parquet file is encrypted, or some of its columns are; decrypt it first"
_UNKNOWN_TYPE = (
    "a column has a type that pyarrow can't read, such as Int128 of Polars; "
    "cast or drop that column, and write the file again"
)
_TOO_LARGE = (
    "Parquet's compression makes the source too large: over "
    f"{_COMPRESSION_FACTOR * EXPANSION_FACTOR:,} times its size. If you trust the file, read it in "
    "Python and pass a pipeline.Table, or convert it to JSONL with "
    """`duckdb -c "COPY (FROM read_parquet('FILE')) TO 'OUTPUT' (FORMAT json)"`"""
)


def read(
    blocks: Iterable[bytes],
    template: KeyTemplate | None,
    partition: Partition,
    allowance: Allowance,
    is_part: bool,
    check_row_count: Callable[[int], None] | None = None,
) -> Iterator[RowBlock | FormatError]:
    """Reads a file that is given as its blocks. `is_part` says that it was found in a directory.

    check_row_count: gets the footer's number of rows before any is read. Its errors pass.

    Errors: FormatError, also without a template. OSError if the temporary folder is full.
    """
    # The file's index is at its end, and a pipe can't seek.
    with TemporaryFile() as copy:
        for block in blocks:
            copy.write(block)
        allowance.add_input((_COMPRESSION_FACTOR - 1) * copy.tell(), _TOO_LARGE)
        with _format_errors():
            file = _open(copy)
            if template is None:
                fields = describe_fields([*dict.fromkeys([*file.schema_arrow.names, *partition])])
                raise FormatError(0, f"Parquet needs --key-template; {fields}")
            schema = checked_schema(file, template)
            _check_footer(file, allowance.bytes_max)
        if check_row_count:
            check_row_count(file.metadata.num_rows)
        with _format_errors():
            batches = _Columns(copy, file, template, allowance.bytes_max).batches()
            file_rows = None if is_part else file.metadata.num_rows
            yield from read_batches(schema, batches, template, partition, file_rows)


def _open(copy: TemporaryFile, **options: object) -> ParquetFile:
    return ParquetFile(
        copy, buffer_size=MIB, pre_buffer=False, page_checksum_verification=True, **options
    )


@contextmanager
def _format_errors() -> Iterator[None]:
    """Replaces the errors of pyarrow, whose messages may quote a value."""
    try:
        yield
    except MemoryError:
        raise
    except pa.ArrowNotImplementedError:
        raise FormatError(0, _UNKNOWN_TYPE) from None
    # The last four are for what pandas has added.
    except (pa.ArrowException, OSError, ValueError, TypeError, LookupError, OverflowError) as error:
        if "Logical type Undefined" in str(error):
            raise FormatError(0, _UNKNOWN_TYPE) from None
        raise FormatError(0, _ENCRYPTED if "decrypt" in str(error) else _CORRUPT) from None


def _check_footer(file: ParquetFile, bytes_max: int) -> None:
    """Checks the sizes and counts that the file declares. Errors: FormatError, and pyarrow's."""
    widths = [max(leaf.length, VALUE_BYTES_MIN) for leaf in file.schema]
    file_bytes = row_count = 0
    for number in range(file.num_row_groups):
        # `group.column` aborts the process if that column's metadata is encrypted or invalid. A
        # read of no rows decodes the same metadata, and raises an error instead.
        next(file.reader.iter_batches(0, [number], use_threads=False), None)
        group = file.metadata.row_group(number)
        row_count += group.num_rows
        for leaf, width in enumerate(widths):
            chunk = group.column(leaf)
            file_bytes += max(chunk.total_uncompressed_size, chunk.num_values * width, 0)
    _check_row_count(row_count, file.metadata.num_rows)
    if file_bytes > bytes_max:
        raise FormatError(0, _TOO_LARGE)


def _check_row_count(found: int, declared: int) -> None:
    if found != declared:
        raise FormatError(
            0,
            f"this Parquet file gives {found:,} rows where its footer has {declared:,}, so it is "
            "corrupt, or has pages that pyarrow can't read; write or copy it again",
        )


class _Columns:
    """Reads the columns that are in use. Errors: FormatError, and those of pyarrow."""

    def __init__(
        self, copy: TemporaryFile, file: ParquetFile, template: KeyTemplate, bytes_max: int
    ) -> None:
        self._file = file
        self._bytes_left = bytes_max
        names = [path[0] for path in file.reader.column_paths]
        self._leaves = [leaf for leaf, name in enumerate(names) if is_used(name, template)]
        small = {field.name for field in file.schema_arrow if _has_small_values(field.type)}
        self._measured_leaves = [leaf for leaf in self._leaves if names[leaf] not in small]
        self._int96_names = {
            names[leaf] for leaf in self._leaves if file.schema[leaf].physical_type == "INT96"
        }
        self._coarse = _open(copy, coerce_int96_timestamp_unit="us") if self._int96_names else None

    def batches(self) -> Iterator[pa.RecordBatch]:
        """Yields all rows of the file, or raises an error."""
        row_count = 0
        for group in range(self._file.num_row_groups):
            for batch in self._batches_of(group):
                row_count += len(batch)
                yield batch
        _check_row_count(row_count, self._file.metadata.num_rows)

    def _batches_of(self, group: int) -> Iterator[pa.RecordBatch]:
        size = self._rows_per_batch(group)
        batches = _read_group(self._file, group, self._leaves, size)
        if self._coarse is None:
            return batches
        coarse_batches = _read_group(self._coarse, group, self._leaves, size)
        exact = partial(_with_exact_times, self._int96_names)
        return map(exact, batches, coarse_batches, strict=True)

    def _rows_per_batch(self, group: int) -> int:
        """Measures the rows first, because the footer does not bound their size.

        A dictionary may repeat one long value in each row, and long values may follow short ones.
        """
        bytes_max = 1
        if self._measured_leaves:
            batches = _read_group(self._file, group, self._measured_leaves, _MEASURED_ROWS)
            for size in map(pa.RecordBatch.get_total_buffer_size, batches):
                bytes_max = max(bytes_max, size)
                self._bytes_left -= size
                if self._bytes_left < 0:
                    raise FormatError(0, _TOO_LARGE)
        if bytes_max > _BATCH_BYTES:  # the pool would keep the large buffers, and then take more
            pa.default_memory_pool().release_unused()
        rows_max = _MEASURED_ROWS * _BATCH_BYTES // bytes_max
        return max(1, min(rows_max, SLICE_ROWS))


def _has_small_values(kind: pa.DataType) -> bool:
    """A column that stays a dictionary has only an index in each row."""
    return bool(types.is_primitive(kind) or types.is_decimal(kind) or types.is_dictionary(kind))


def _read_group(
    file: ParquetFile, group: int, leaves: list[int], batch_rows: int
) -> Iterator[pa.RecordBatch]:
    """The names that `ParquetFile.iter_batches` takes are ambiguous if one has a dot."""
    yield from file.reader.iter_batches(batch_rows, [group], leaves, use_threads=False)


def _with_exact_times(
    names: set[str], batch: pa.RecordBatch, coarse_batch: pa.RecordBatch
) -> pa.RecordBatch:
    """Chooses between two readings of Spark's timestamps, which have 96 bits. Errors: FormatError.

    `batch` has nanoseconds, which wrap around outside the years 1677 to 2262. `coarse_batch` has
    microseconds.
    """
    for name in names:
        fine, coarse = batch.column(name), coarse_batch.column(name)
        try:
            coarse.cast(fine.type)
        except pa.ArrowInvalid:  # a time is outside those years
            # This cast wraps around in the same way, so only nanoseconds make a difference.
            if not coarse.cast(fine.type, safe=False).equals(fine):
                raise FormatError(
                    0,
                    f"the column {name} has both nanoseconds and a year outside 1677 to 2262; "
                    "write it as a string, or in microseconds",
                ) from None
            batch = batch.set_column(batch.schema.get_field_index(name), name, coarse)
    return batch
