"""Reads the rows of a data frame or a Parquet file, without a store."""

from kvnode.pipeline import Files, Table
from kvnode.pipeline.source.arrow_table import read_table
from kvnode.pipeline.source.kinds import shape_of
from kvnode.pipeline.source.options import ReadOptions
from tests.support.files.pipeline_sources import pairs, read


def contents_of(data, template="{k}", exact=False, **options):
    shape = shape_of(exact, None, None)
    table = Table(data, key_template=template, **options)
    return read_table(table, ReadOptions(b"", 1 << 20, shape=shape, skip_invalid=True))


def rows_of(*args, **options):
    contents = contents_of(*args, **options)
    assert not contents.problems
    return {key.decode(): value.decode() for key, value in pairs(contents).items()}


def file_rows(path, **options):
    contents = read(Files(path, key_template="{k}", **options))
    return {key.decode(): value.decode() for key, value in pairs(contents).items()}
