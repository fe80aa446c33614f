"""Parquet files: their annotations, corrupt files, and the memory that reading them takes."""

import base64
import datetime
import random
import shlex
import subprocess
import sys
import tracemalloc
from contextlib import suppress
from decimal import Decimal

import duckdb
import polars
import pyarrow as pa
import pytest
from pyarrow import parquet
from pyarrow.parquet import encryption

from kvnode.pipeline import Files, SourceError, validate
from kvnode.pipeline.formats.arrow import parquet as parquet_reader
from kvnode.pipeline.formats.arrow.sizes import SLICE_ROWS
from tests.support.files.arrow_rows import file_rows, rows_of
from tests.support.files.pipeline_sources import pairs, read, write_files

NOON = datetime.datetime(2027, 1, 5, 12)
ANNOTATIONS = {
    "STRING": b"\x25\x00\x4c\x1c\x00",
    "ENUM": b"\x25\x08\x4c\x4c\x00",
    "BSON": b"\x25\x28\x4c\xdc\x00",
    "unknown": b"\x25\x00\x4c\x9c\x00",
}
"""A leaf's converted type and logical type, in Thrift's compact encoding."""


def write_annotated(table, path, annotation):
    """pyarrow writes none of these, so the annotation of each string is replaced."""
    parquet.write_table(table, path, store_schema=False)
    data = path.read_bytes()
    assert ANNOTATIONS["STRING"] in data
    path.write_bytes(data.replace(ANNOTATIONS["STRING"], ANNOTATIONS[annotation]))


def test_an_enum_is_text_at_any_depth(tmp_path):
    path = tmp_path / "a.parquet"
    nested = [[{"raw": b"EU", "name": "é"}, None], None]
    pairs = pa.array([[("a", ["b"])], []], pa.map_(pa.string(), pa.list_(pa.string())))
    table = pa.table({"k": ["EU", "US"], "nested": nested, "pairs": pairs})
    write_annotated(table, path, "ENUM")
    assert parquet.read_schema(path).field("k").type == pa.binary()
    assert file_rows(path) == rows_of(table)
    assert file_rows(path, value_field="k", exact=True) == {"EU": '"EU"', "US": '"US"'}


@pytest.mark.parametrize(
    ("annotation", "what"), [("BSON", "the type BSON"), ("unknown", "an unknown type")]
)
def test_another_annotation_is_refused(tmp_path, annotation, what):
    path = tmp_path / "a.parquet"
    write_annotated(pa.table({"k": [1], "v": [{"a": ["text"]}]}), path, annotation)
    with pytest.raises(SourceError, match=f"the column v has {what}"):
        file_rows(path)
    assert file_rows(path, value_field="k") == {"1": "1"}


@pytest.mark.parametrize(
    ("value", "options", "name"),
    [
        ("INTERVAL 1 DAY", "", "INTERVAL"),
        ("[INTERVAL 1 DAY]", "", "INTERVAL"),
        ("1::VARIANT", "", "VARIANT"),
        ("'POINT(1 2)'::GEOMETRY", ", GEOPARQUET_VERSION 'V1'", "GEOMETRY"),
        ("'POINT(1 2)'::GEOMETRY", ", GEOPARQUET_VERSION 'NONE'", "GEOMETRY"),
    ],
)
def test_a_type_without_json_is_named(tmp_path, value, options, name):
    path = tmp_path / "a.parquet"
    query = f"SELECT 1 k, {{'v': {{'a': 1}}}} s, {value} v"
    duckdb.sql(f"COPY ({query}) TO '{path}' (FORMAT parquet{options})")
    with pytest.raises(SourceError, match=f"the column v has the type {name}"):
        file_rows(path)
    assert file_rows(path, value_field="s") == {"1": '{"v":{"a":1}}'}


def test_a_type_that_pyarrow_cannot_open(tmp_path):
    polars.select(k=polars.lit(1, polars.Int128)).write_parquet(tmp_path / "a.parquet")
    with pytest.raises(SourceError, match=r"such as Int128.*cast"):
        file_rows(tmp_path / "a.parquet")


def test_names_are_no_annotations(tmp_path):
    names = "price (EUR)", "price", "a {\n", "v (Variant(1))", "price.a", "é"
    table = pa.table({"k": [1], **{name: [{"a": [None]}] for name in names}})
    parquet.write_table(table.replace_schema_metadata({"geo": "eu"}), tmp_path / "a.parquet")
    assert file_rows(tmp_path / "a.parquet") == rows_of(table)


def write_plain(table, path):
    plain = {"compression": "none", "use_dictionary": False, "write_statistics": False}
    pages = {"max_rows_per_page": 1000, "data_page_version": "1.0"}
    parquet.write_table(table, path, store_schema=False, **plain, **pages)
    return path.read_bytes()


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (b"\x2c\x15\x64", b"\x2c\x15\x00"),  # the last page has no values, in place of 50
        (b"\x15\x00\x15\xac\x06", b"\x15\x02\x15\xac\x06"),  # it is an index page
    ],
)
def test_a_file_that_ends_early_is_refused(tmp_path, old, new):
    path = tmp_path / "a.parquet"
    whole = write_plain(pa.table({"k": range(1050)}), path)
    assert len(file_rows(path)) == 1050 and whole.count(old) == 1
    path.write_bytes(whole.replace(old, new))
    with pytest.raises(SourceError, match="gives 1,000 rows where its footer has 1,050"):
        file_rows(path)


@pytest.mark.slow(seconds=15)
def test_no_flipped_bit_loses_a_row_or_ends_the_process(tmp_path):
    path = tmp_path / "a.parquet"
    whole = write_plain(pa.table({"k": [10, 20, 30], "v": [["a"], None, []]}), path)
    for bit in range(8 * len(whole)):
        broken = bytearray(whole)
        broken[bit // 8] ^= 1 << bit % 8
        path.write_bytes(broken)
        with suppress(SourceError):
            assert validate(Files(path, key_template="{k}")).keys == 3


class PlainKeys(encryption.KmsClient):
    def wrap_key(self, key_bytes, master_key_identifier):
        return base64.b64encode(key_bytes)


@pytest.mark.parametrize("plaintext_footer", [True, False])
@pytest.mark.parametrize("column", ["k", "v"])
def test_an_encrypted_file(tmp_path, plaintext_footer, column):
    configuration = encryption.EncryptionConfiguration(
        "footer", column_keys={"column": [column]}, plaintext_footer=plaintext_footer
    )
    properties = encryption.CryptoFactory(lambda _: PlainKeys()).file_encryption_properties(
        encryption.KmsConnectionConfig(), configuration
    )
    table = pa.table({"k": [1], "v": ["secret"]})
    parquet.write_table(table, tmp_path / "table", encryption_properties=properties)
    with pytest.raises(SourceError, match="this Parquet file is encrypted"):
        file_rows(tmp_path / "table")


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"use_dictionary": False},
        {"use_dictionary": False, "column_encoding": {"v": "DELTA_BYTE_ARRAY"}},
    ],
)
def test_long_values_are_read_a_few_at_a_time(tmp_path, monkeypatch, options):
    sizes = []

    def measure(schema, batches, *_):
        sizes.extend(batch.nbytes for batch in batches)
        return ()

    monkeypatch.setattr(parquet_reader, "read_batches", measure)
    values = ["a"] * 3000 + [random.Random(0).randbytes(50_000).hex()] * 200
    table = pa.table({"k": range(len(values)), "v": values})
    parquet.write_table(table, tmp_path / "a.parquet", **options)
    file_rows(tmp_path / "a.parquet")
    assert sum(sizes) > 20_000_000 and max(sizes) < 5_000_000


@pytest.mark.slow(seconds=5)
def test_the_remedy_for_a_tiny_file_with_many_rows(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    query = "SELECT range AS k, 'in stock' AS state FROM range(300000)"
    duckdb.sql(f"COPY ({query}) TO 'FILE' (FORMAT parquet, PARQUET_VERSION v2)")
    with pytest.raises(SourceError, match="Parquet's compression") as raised:
        file_rows("FILE")
    assert "gzip" not in str(raised.value)
    duckdb.sql(shlex.split(str(raised.value).split("`")[-2])[-1])
    assert validate(Files("OUTPUT", key_template="{k}")).keys == 300_000


def test_the_timestamps_of_spark(tmp_path):
    path = tmp_path / "a.parquet"
    ends = [datetime.datetime.max, datetime.datetime.min]
    nanoseconds = pa.array([1, None], pa.timestamp("ns"))
    table = pa.table({"k": [1, 2], "v": ends, "a.b": [ends, None], "n": nanoseconds})
    parquet.write_table(table, path, use_deprecated_int96_timestamps=True, store_schema=False)
    assert file_rows(path) == rows_of(table)

    # No writer of pyarrow puts both into one column, so one value's nanoseconds are patched.
    table = pa.table({"k": [1, 2], "v": [ends[0], NOON]})
    plain = {"compression": "none", "write_statistics": False}
    parquet.write_table(table, path, use_deprecated_int96_timestamps=True, **plain)
    noon, later = ((12 * 3600 * 10**9 + more).to_bytes(8, "little") for more in (0, 1))
    path.write_bytes(path.read_bytes().replace(noon, later))
    with pytest.raises(SourceError, match="column v has both nanoseconds and"):
        file_rows(path)
    assert len(file_rows(path, value_field="k")) == 2


def test_the_parts_of_hive_have_no_extension(tmp_path):
    (tmp_path / "r=eu").mkdir()
    parquet.write_table(pa.table({"k": [1]}), tmp_path / "r=eu/000000_0")
    for format in None, "parquet":
        assert file_rows(tmp_path, format=format) == {"1": '{"k":1,"r":"eu"}'}
    assert pairs(read(Files(tmp_path, key_template="{r}", value_field="r"))) == {b"eu": b"eu"}
    parquet.write_table(pa.table({"k": [2]}), tmp_path / "r=eu/000000_0.bak")
    with pytest.raises(SourceError, match=r"0\.bak: .*ends with \.parquet"):
        file_rows(tmp_path)


@pytest.mark.parametrize(
    "make",
    [
        lambda: pa.array(["x" * 60_000_000]),
        lambda: pa.ListArray.from_arrays([0, 5_000_000], pa.nulls(5_000_000, pa.int8())),
        lambda: pa.DictionaryArray.from_arrays([0] * SLICE_ROWS, ["x" * 500_000]),
    ],
)
def test_parquet_is_refused_before_it_expands(tmp_path, make):
    path, values = tmp_path / "a.parquet", make()
    table = pa.table({"k": range(len(values)), "v": values})
    parquet.write_table(table, path, compression="zstd", store_schema=False)
    tracemalloc.start()
    try:
        with pytest.raises(SourceError, match="too large"):
            file_rows(path)
        assert tracemalloc.get_traced_memory()[1] < 100_000_000
    finally:
        tracemalloc.stop()


def test_parquet_in_partitions(tmp_path):
    table = pa.table({"k": ["a", "b"], "shop": ["01", "a/b"], "v": [Decimal("1.10"), None]})
    parquet.write_to_dataset(table, tmp_path / "arrow", partition_cols=["shop"])
    write_files(tmp_path / "arrow", {"_SUCCESS": "", "_common_metadata": "PAR1", ".a.crc": ""})
    polars.DataFrame(table).write_parquet(tmp_path / "polars", partition_by="shop")
    assert pairs(read(Files(tmp_path / "arrow", key_template="{shop}/{k}"))) == {
        b"01/a": b'{"k":"a","v":1.10,"shop":"01"}',
        b"a/b/b": b'{"k":"b","v":null,"shop":"a/b"}',
    }
    assert [*pairs(read(Files(tmp_path / "polars", key_template="{shop}")))] == [b"01", b"a/b"]


def test_a_parquet_file_is_complete_or_refused(tmp_path):
    path = tmp_path / "table"
    parquet.write_table(pa.table({"k": range(100)}), path, write_page_checksum=True)
    assert validate(Files(path, key_template="{k}")).keys == 100
    with pytest.raises(SourceError, match=r"needs --key-template|needs Files.*fields are \{k\}"):
        validate(path)
    whole = path.read_bytes()
    for broken in b"", whole[:-1], whole[:100] + bytes([whole[100] ^ 1]) + whole[101:]:
        path.write_bytes(broken)
        with pytest.raises(SourceError, match="no complete Parquet file"):
            read(Files(path, format="parquet", key_template="{k}"))


def test_how_far_parquet_may_expand(tmp_path):
    path, keys = tmp_path / "a.parquet", range(30_000)
    sparse = {f"a_column_that_is_empty_{number}": pa.nulls(len(keys)) for number in range(30)}
    parquet.write_table(pa.table({"k": keys, **sparse}), path, compression="zstd")
    assert validate(Files(path, key_template="{k}")).keys == len(keys)
    parquet.write_table(pa.table({"k": keys[:3000], "v": ["x" * 20_000] * 3000}), path)
    with pytest.raises(SourceError, match="too large"):
        validate(Files(path, key_template="{k}"))


def test_parquet_does_not_import_pandas(tmp_path):
    parquet.write_table(
        pa.table(
            {"k": ["a"], "f": [1.5], "d": [NOON.date()], "c": pa.array(["a"]).dictionary_encode()}
        ),
        tmp_path / "a.pq",
    )
    code = (
        "import sys; from kvnode.pipeline import *; assert 'pyarrow' not in sys.modules; "
        "validate(Files('a.pq', key_template='{k}')); assert 'pandas' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", code], cwd=tmp_path, check=True, timeout=120)
