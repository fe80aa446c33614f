"""Reads the rows of a Parquet file, a few at a time."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from tempfile import SpooledTemporaryFile

import pyarrow as pa
from pyarrow.parquet import ParquetFile

from kvnode.base.limits import MIB, PIPELINE_SPOOL_BYTES
from kvnode.pipeline.formats.arrow.record_batches import SLICE_ROWS, read_batches
from kvnode.pipeline.formats.key_template import KeyTemplate, describe_fields
from kvnode.pipeline.formats.reading import Allowance, FormatError, RowBlock
from kvnode.pipeline.formats.row_fields import Partition

_COMPRESSION_FACTOR = 10
"""Parquet is compressed, and stores nulls in no space. So it may expand this much more than CSV."""
_CORRUPT = "this is no complete Parquet file, or it is corrupt or encrypted; write or copy it again"


def read(
    blocks: Iterable[bytes],
    template: KeyTemplate | None,
    partition: Partition,
    allowance: Allowance,
) -> Iterator[RowBlock | FormatError]:
    """Reads a file that is given as its blocks. Errors: FormatError, also without a template."""
    # The file's index is at its end, and a pipe can't seek.
    with SpooledTemporaryFile(PIPELINE_SPOOL_BYTES) as copy:
        for block in blocks:
            copy.write(block)
        allowance.add_input((_COMPRESSION_FACTOR - 1) * copy.tell())
        try:
            file = ParquetFile(
                copy, buffer_size=MIB, pre_buffer=False, page_checksum_verification=True
            )
            schema = file.schema_arrow
            if template is None:
                fields = describe_fields([*dict.fromkeys([*schema.names, *partition])])
                raise FormatError(0, f"Parquet needs --key-template; {fields}")
            batches = file.iter_batches(SLICE_ROWS, use_threads=False)
            yield from read_batches(schema, batches, template, partition)
        except MemoryError:
            raise
        # pyarrow's messages may quote a value. The last three are for what pandas has added.
        except pa.ArrowException, OSError, ValueError, TypeError, LookupError:
            raise FormatError(0, _CORRUPT) from None
