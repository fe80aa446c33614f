"""Data frames and Parquet files: the JSON of each type, and what is refused."""

import datetime
import json
import math
import subprocess
import sys
import uuid
from decimal import Decimal

import duckdb
import pandas
import polars
import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st
from pyarrow import parquet

from kvnode.pipeline import Files, SourceError, Table, validate
from kvnode.pipeline.formats.arrow.columns_to_rows import join_columns
from kvnode.pipeline.formats.arrow.record_batches import SLICE_ROWS
from kvnode.pipeline.source.arrow_table import read_table
from kvnode.pipeline.source.kinds import shape_of
from kvnode.pipeline.source.options import ReadOptions
from tests.support.files.pipeline_sources import pairs, read, write_files

DIGITS = "12345678901234567890123456789012345.670"
TEXT_MAP = pa.map_(pa.string(), pa.float64())


def contents_of(data, template="{k}", exact=False, **options):
    shape = shape_of(exact, None, None)
    table = Table(data, key_template=template, **options)
    return read_table(table, ReadOptions(b"", 1 << 20, shape=shape, skip_invalid=True))


def rows_of(*args, **options):
    contents = contents_of(*args, **options)
    assert not contents.problems
    return {key.decode(): value.decode() for key, value in pairs(contents).items()}


@pytest.mark.parametrize(
    ("kind", "value", "text"),
    [
        (pa.null(), None, "null"),
        (pa.bool_(), True, "true"),
        (pa.int64(), -(2**63), str(-(2**63))),
        (pa.uint64(), 2**64 - 1, str(2**64 - 1)),
        (pa.float64(), 0.1 + 0.2, "0.30000000000000004"),
        (pa.float64(), 3.0, "3.0"),
        (pa.float32(), 0.1, "0.1"),
        (pa.float16(), 1.5, "1.5"),
        (pa.decimal128(38, 3), Decimal(DIGITS), DIGITS),
        (pa.decimal256(50, 10), Decimal("1e-10"), "0.0000000001"),
        (pa.string(), 'é"\n\r\0%b null', r'"é\"\n\r\u0000%b null"'),
        (pa.string_view(), "007", '"007"'),
        (pa.binary(), b"\xff", '"/w=="'),
        (pa.date32(), datetime.date(2027, 1, 10), '"2027-01-10"'),
        (pa.time64("us"), datetime.time(1, 2, 30), '"01:02:30"'),
        (pa.timestamp("ns"), 1, '"1970-01-01T00:00:00.000000001"'),
        (pa.timestamp("s"), 10, '"1970-01-01T00:00:10"'),
        (pa.timestamp("ms", "Asia/Tokyo"), 1500, '"1970-01-01T00:00:01.5Z"'),
        (pa.duration("ms"), -90_050, '"-PT90.05S"'),
        (pa.duration("s"), 100, '"PT100S"'),
        (pa.uuid(), uuid.UUID(int=1).bytes, '"00000000-0000-0000-0000-000000000001"'),
        (pa.json_(), '{"a":\n 1.10}', '{"a":1.10}'),
        (pa.dictionary(pa.int8(), pa.string()), "a", '"a"'),
        (pa.dictionary(pa.int8(), pa.float64()), 1.5, "1.5"),
        (pa.list_(pa.list_(pa.int8())), [[1, None], [], None], "[[1,null],[],null]"),
        (pa.list_(pa.int8(), 2), [1, 2], "[1,2]"),
        (pa.large_list_view(pa.int8()), [1, 2], "[1,2]"),
        (pa.struct({'"%': pa.float32()}), {'"%': 0.1}, r'{"\"%":0.1}'),
        (pa.struct({}), {}, "{}"),
        (pa.map_(pa.int8(), pa.string()), [(2, "a"), (1, None)], '{"2":"a","1":null}'),
    ],
)
def test_the_json_of_a_type(kind, value, text):
    table = pa.table({"k": [0, 1, 2, 3], "v": pa.array([value, None, value, None], kind)})
    assert rows_of(table.slice(1)) == {
        "1": '{"k":1,"v":null}',
        "2": f'{{"k":2,"v":{text}}}',
        "3": '{"k":3,"v":null}',
    }


@given(st.lists(st.floats(allow_nan=False, allow_infinity=False), min_size=1))
def test_floats_keep_every_digit(numbers):
    rows = rows_of(pa.table({"k": range(len(numbers)), "v": numbers}), value_field="v")
    assert [repr(json.loads(rows[str(k)])) for k in range(len(numbers))] == [*map(repr, numbers)]


@given(st.lists(st.text('a -"\\\n\xa0é/\u200b\x7f'), max_size=5), st.booleans())
def test_keys_are_those_of_the_same_jsonl(tmp_path_factory, keys, exact):
    path = tmp_path_factory.getbasetemp() / "same.jsonl"
    path.write_text("".join(json.dumps({"k": key}, ensure_ascii=False) + "\n" for key in keys))
    expected = read(Files(path, key_template="{k}", exact=exact))
    actual = contents_of(pa.table({"k": pa.array(keys, pa.string())}), exact=exact)
    assert pairs(actual) == pairs(expected)
    assert [one.line for one in actual.problems] == [one.line for one in expected.problems]


@pytest.mark.parametrize(
    ("kind", "value", "reason"),
    [
        (pa.float64(), math.nan, "NaN"),
        (pa.float32(), math.inf, "NaN or an infinite"),
        (pa.list_(pa.struct({"a": pa.float64()})), [{"a": -math.inf}], "NaN or an infinite"),
        (TEXT_MAP, [("a", 1), ("a", 2)], "a map with a repeated key"),
        (pa.timestamp("s"), 2**62, "a date or a time that is out of range"),
        (pa.json_(), "{", "text that is not JSON"),
    ],
)
def test_a_value_without_json_is_an_invalid_row(kind, value, reason):
    values = [None] * (SLICE_ROWS + 5)
    values[-2] = value
    contents = contents_of(pa.table({"k": range(len(values)), "v": pa.array(values, kind)}))
    [problem] = contents.problems
    assert str(problem).startswith(f"<table>:{len(values) - 1}: the column v has {reason}")
    assert contents.records.item_count == len(values) - 1


@pytest.mark.parametrize(
    "make",
    [
        lambda: duckdb.sql("SELECT 1 k, [INTERVAL 1 DAY] v WHERE false"),
        lambda: duckdb.sql("SELECT 1 k, union_value(a := 1) v"),
        lambda: duckdb.sql("SELECT 1 k, 1::UHUGEINT v"),
        lambda: duckdb.sql("SELECT 1 k, '01:00:00+02'::TIMETZ v"),
        lambda: polars.DataFrame({"k": [1], "v": polars.Series([object()], dtype=polars.Object)}),
        lambda: polars.DataFrame({"k": [1], "v": polars.Series([1], dtype=polars.Int128)}),
        lambda: pandas.DataFrame({"k": [1], "v": pandas.period_range("2027", periods=1)}),
    ],
)
def test_a_type_without_json_names_its_column(make):
    with pytest.raises(SourceError, match=r"the column v has the type .* no JSON"):
        contents_of(make())


def test_columns_must_fit_the_template():
    with pytest.raises(SourceError, match=r"\{k\} is missing; the fields are \{a\}"):
        contents_of(pa.table({"a": [1]}))
    with pytest.raises(SourceError, match="2 columns have the name k"):
        contents_of(pa.table([[1], [2]], names=["k", "k"]))
    with pytest.raises(SourceError, match=r"<table>:2: .*is null.*\n<table>:3: .*given twice"):
        validate(Table(pa.table({"k": [1, None, 1]}), key_template="{k}"))


def test_a_value_field():
    other = pa.nulls(1, pa.month_day_nano_interval())
    table = pa.table({"k": ["a/b"], "text": ['"'], "bytes": [b"raw"], "other": other})
    assert rows_of(table, value_field="text") == {"a/b": '"'}
    assert rows_of(table, value_field="bytes") == {"a/b": "raw"}
    assert rows_of(table, value_field="bytes", exact=True) == {"a~1b": '"cmF3"'}


def test_the_libraries_give_the_same_rows():
    data = {"k": ["007", "b"], "v": [7.5, None], "at": [datetime.datetime(2027, 1, 5)] * 2}
    frame = polars.DataFrame(data)
    expected = rows_of(frame)
    assert expected["b"] == '{"k":"b","v":null,"at":"2027-01-05T00:00:00"}'
    assert rows_of(pandas.DataFrame(data)) == expected
    assert rows_of(duckdb.from_arrow(pa.table(data))) == expected
    assert rows_of(frame.cast({"k": polars.Categorical})) == expected
    assert rows_of(frame.cast({"k": polars.Enum(["007", "b", "Object"])})) == expected


def test_the_index_of_pandas():
    frame = pandas.DataFrame({"k": range(2 * SLICE_ROWS), "v": 0})
    assert rows_of(frame.set_index("k"))["1999"] == '{"v":0,"k":1999}'
    assert rows_of(frame.iloc[[0, 1, 5]])["5"] == '{"k":5,"v":0}'


@pytest.mark.parametrize("frame", [polars.DataFrame({"FIELD": [1]}), pa.table({"FIELD": [1]})])
def test_the_advice_for_a_bare_frame(frame):
    for call in validate, Files:
        with pytest.raises(TypeError, match=r"pipeline.Table\(frame, key_template="):
            call(frame)
    with pytest.raises(TypeError, match="a list lacks"):
        Table([{"k": 1}], key_template="{k}")


def test_the_missing_values_of_pandas_in_nested_data():
    with pytest.raises(SourceError, match=r"c/0 is <NA>.*Table.*\n.*c/1 is NaT"):
        validate({"c": [pandas.NA, pandas.NaT]})


def test_a_stream_that_breaks_is_no_shorter_table():
    def batches():
        yield pa.record_batch({"k": [1]})
        raise OSError("the connection is lost")

    with pytest.raises(OSError, match="connection is lost"):
        contents_of(pa.RecordBatchReader.from_batches(pa.schema({"k": pa.int64()}), batches()))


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
    parquet.write_table(pa.table({"k": [1.5], "d": [datetime.date.today()]}), tmp_path / "a.pq")
    code = (
        "import sys; from kvnode.pipeline import *; assert 'pyarrow' not in sys.modules; "
        "validate(Files('a.pq', key_template='{k}')); assert 'pandas' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", code], cwd=tmp_path, check=True, timeout=120)


def test_columns_that_are_too_short():
    assert join_columns([b"(", b",", b")"], [b"a\n\n", b"1\n2\n"], 2) == [b"(a,1)", b"(,2)"]
    with pytest.raises(ValueError, match="too few lines"):
        join_columns([b"", b""], [b"a\nb"], 2)
