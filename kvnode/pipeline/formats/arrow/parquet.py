"""Reads the rows of a Parquet file, a few at a time."""

from collections.abc import Iterable, Iterator
from functools import partial
from tempfile import SpooledTemporaryFile

import pyarrow as pa
from pyarrow.parquet import ColumnSchema, FileMetaData, ParquetFile

from kvnode.base.limits import MIB, PIPELINE_SPOOL_BYTES
from kvnode.pipeline.formats.arrow.record_batches import (
    SLICE_ROWS,
    is_used,
    read_batches,
    unfit_column,
)
from kvnode.pipeline.formats.key_template import KeyTemplate, describe_fields
from kvnode.pipeline.formats.reading import Allowance, FormatError, RowBlock
from kvnode.pipeline.formats.row_fields import Partition

_COMPRESSION_FACTOR = 10
"""Parquet is compressed, and stores nulls in no space. So it may expand this much more than CSV."""
_CORRUPT = "this is no complete Parquet file, or it is corrupt or encrypted; write or copy it again"
_UNKNOWN_TYPE = (
    "a column has a type that pyarrow can't read, such as Int128 of Polars; "
    "cast or drop that column, and write the file again"
)
_TOO_LARGE = (
    "compression makes this file too large: over 1,000 times its size; "
    "if you trust it, read it in Python, and pass a Table"
)
_VALUE_BYTES_MIN = 8  # even a null takes this much memory


def read(
    blocks: Iterable[bytes],
    template: KeyTemplate | None,
    partition: Partition,
    allowance: Allowance,
    is_part: bool,
) -> Iterator[RowBlock | FormatError]:
    """Reads a file that is given as its blocks. `is_part` says that it was found in a directory.

    Errors: FormatError, also without a template.
    """
    # The file's index is at its end, and a pipe can't seek.
    with SpooledTemporaryFile(PIPELINE_SPOOL_BYTES) as copy:
        for block in blocks:
            copy.write(block)
        allowance.add_input((_COMPRESSION_FACTOR - 1) * copy.tell())
        open_file = partial(
            ParquetFile, copy, buffer_size=MIB, pre_buffer=False, page_checksum_verification=True
        )
        try:
            file = open_file()
            schema = file.schema_arrow
            if template is None:
                fields = describe_fields([*dict.fromkeys([*schema.names, *partition])])
                raise FormatError(0, f"Parquet needs --key-template; {fields}")
            _refuse_intervals(file, template)
            size = _rows_per_batch(file.metadata, allowance.bytes_max)
            batches = file.iter_batches(size, use_threads=False)
            if names := _int96_columns(file, template):
                in_microseconds = open_file(coerce_int96_timestamp_unit="us")
                coarse_batches = in_microseconds.iter_batches(size, use_threads=False)
                batches = map(
                    partial(_with_exact_times, names), batches, coarse_batches, strict=True
                )
            file_rows = None if is_part else file.metadata.num_rows
            yield from read_batches(schema, batches, template, partition, file_rows)
        except pa.ArrowNotImplementedError:
            raise FormatError(0, _UNKNOWN_TYPE) from None
        except MemoryError:
            raise
        # pyarrow's messages may quote a value. The last four are for what pandas has added.
        except pa.ArrowException, OSError, ValueError, TypeError, LookupError, OverflowError:
            raise FormatError(0, _CORRUPT) from None


def _rows_per_batch(metadata: FileMetaData, bytes_max: int) -> int:
    """Returns how many rows fit into `bytes_max`, by the sizes that the file declares.

    Errors: FormatError if the whole file does not fit.
    """
    widths = [max(column.length, _VALUE_BYTES_MIN) for column in metadata.schema]
    file_bytes, row_bytes_max = 0, 1
    for group in map(metadata.row_group, range(metadata.num_row_groups)):
        row_bytes = 0
        for number, width in enumerate(widths):
            chunk = group.column(number)
            file_bytes += max(chunk.total_uncompressed_size, chunk.num_values * width, 0)
            # A chunk may consist of one string, which a dictionary repeats in each row.
            if chunk.physical_type == "BYTE_ARRAY":
                row_bytes += chunk.total_uncompressed_size
        row_bytes_max = max(row_bytes_max, row_bytes)
    if file_bytes > bytes_max:
        raise FormatError(0, _TOO_LARGE)
    return min(SLICE_ROWS, bytes_max // row_bytes_max)


def _used_leaves(file: ParquetFile, template: KeyTemplate) -> Iterator[tuple[str, ColumnSchema]]:
    """Yields each column of Parquet that is in use, with the name of the field that contains it."""
    for path, leaf in zip(file.reader.column_paths, file.schema, strict=True):
        if is_used(path[0], template):
            yield path[0], leaf


def _refuse_intervals(file: ParquetFile, template: KeyTemplate) -> None:
    """pyarrow would pass an interval as 12 bytes."""
    for name, leaf in _used_leaves(file, template):
        if leaf.converted_type == "INTERVAL":
            raise unfit_column(name, "the type INTERVAL")


def _int96_columns(file: ParquetFile, template: KeyTemplate) -> set[str]:
    return {name for name, leaf in _used_leaves(file, template) if leaf.physical_type == "INT96"}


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
