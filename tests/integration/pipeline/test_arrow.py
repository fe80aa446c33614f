"""Data frames and Parquet files: the JSON of each type, and what is refused."""

import datetime
import json
import math
import subprocess
import sys
import tracemalloc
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
        lambda: duckdb.sql("SELECT 1 k, {'a': ['101'::BIT]} v"),
        lambda: duckdb.sql("SELECT 1 k, ['1'::JSON] v"),
        lambda: polars.select(k=1, v=polars.struct(polars.lit([1], polars.List(polars.Int128)))),
        lambda: duckdb.sql("SELECT 1 k, '01:00:00+02'::TIMETZ v"),
        lambda: polars.DataFrame({"k": [1], "v": polars.Series([object()], dtype=polars.Object)}),
        lambda: polars.DataFrame({"k": [1], "v": polars.Series([1], dtype=polars.Int128)}),
        lambda: pandas.DataFrame({"k": [1], "v": pandas.period_range("2027", periods=1)}),
    ],
)
def test_a_type_without_json_names_its_column(make):
    with pytest.raises(SourceError, match=r"the column v has the type .* no JSON"):
        contents_of(make())
    assert contents_of(make(), value_field="k").problems == []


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
    coded = pa.table({"k": [1], "v": pa.array([b"raw"]).dictionary_encode()})
    assert rows_of(coded, value_field="v") == {"1": "raw"}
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
    assert rows_of(frame.set_index("k", drop=False))["5"] == '{"k":5,"v":0}'
    for some in frame.iloc[[0, 1, 5]], frame.iloc[5:]:
        assert rows_of(some, value_field="v")["5"] == "0"
        assert rows_of(some)["5"] == '{"k":5,"v":0}'
        assert rows_of(some.rename_axis("id"))["5"] == '{"k":5,"v":0,"id":5}'
    assert rows_of(pa.table(frame.iloc[[0, 1, 5]]))["5"] == '{"k":5,"v":0,"__index_level_0__":5}'


def file_rows(path, **options):
    contents = read(Files(path, key_template="{k}", **options))
    return {key.decode(): value.decode() for key, value in pairs(contents).items()}


def test_no_ids_come_from_stale_metadata(tmp_path):
    frame = pandas.DataFrame({"r": [*"abab"], "v": [*"wxyz"]}, pandas.RangeIndex(5, 9, name="k"))
    table, refusal = pa.table(frame), r"index k .* reset_index"
    for changed in table.slice(2), table.sort_by("r"), pa.concat_tables([table, table]):
        with pytest.raises(SourceError, match=refusal):
            rows_of(changed, "{v}")
    assert rows_of(table.slice(3), "{v}", value_field="r") == {"z": "b"}
    frame.to_parquet(tmp_path / "parts", partition_cols=["r"])
    parquet.write_table(table.slice(2), tmp_path / "slice.parquet")
    for name in "parts", "slice.parquet":
        with pytest.raises(SourceError, match=refusal):
            file_rows(tmp_path / name)
    frame.to_parquet(tmp_path / "whole.parquet")
    frame.reset_index().to_parquet(tmp_path / "reset", partition_cols=["r"])
    for name in "whole.parquet", "reset":
        assert file_rows(tmp_path / name, value_field="v") == dict(zip("5678", "wxyz", strict=True))


NOON = datetime.datetime(2027, 1, 5, 12)


def objects(values):
    return pandas.DataFrame({"k": [1, 2], "v": pandas.Series(values, dtype=object)})


@pytest.mark.parametrize(
    "values",
    [
        [NOON.date(), NOON],
        [[NOON.date()], [NOON]],
        [{"a": NOON}, {"a": NOON.replace(tzinfo=datetime.UTC)}],
        [pandas.Timestamp(1), None],
        [datetime.time(1, tzinfo=datetime.UTC), None],
        ["a", b"b"],
        ["a", 1],
        [1.5, True],
        [2**70, 1],
        [1j, None],
    ],
)
def test_objects_that_arrow_would_change(values):
    frame = objects(values)
    with pytest.raises(SourceError, match=r"the column v .*astype\(str\)"):
        rows_of(frame)
    assert rows_of(frame, value_field="k") == {"1": "1", "2": "2"}
    assert len(rows_of(frame.assign(v=frame.v.astype(str)))) == 2


@pytest.mark.parametrize(
    ("values", "text"),
    [
        ([NOON, pandas.NaT], "2027-01-05T12:00:00"),
        ([Decimal("1.5"), math.nan], "1.5"),
        ([(1, 2), pandas.Series([3]).to_numpy()], "[1,2]"),
        ([{"a": True}, {"b": 1}], '{"a":true,"b":null}'),
    ],
)
def test_objects_that_arrow_keeps(values, text):
    assert rows_of(objects(values), value_field="v")["1"] == text


def test_the_types_of_duckdb():
    query = """SELECT 1 k, {'Object': 1, 'BIT': 2} s, '{"a": 1.10}'::JSON j, [1]::INT[1] a"""
    assert rows_of(duckdb.sql(query)) == {
        "1": '{"k":1,"s":{"Object":1,"BIT":2},"j":{"a":1.10},"a":[1]}'
    }
    for sign in "", "-":
        [problem] = contents_of(
            duckdb.sql(f"SELECT 1 k, '{sign}infinity'::TIMESTAMP_NS v")
        ).problems
        assert "column v has a date or a time that is out of range" in problem.reason


def test_a_reader_is_read_only_once():
    table = pa.table({"k": [1]})
    reader = table.to_reader()
    source = Table(reader, key_template="{k}")
    assert validate(source).keys == 1
    for again in source, Table(reader, key_template="{k}"):
        with pytest.raises(SourceError, match="already been read"):
            validate(again)
    assert rows_of(table) == rows_of(table) == rows_of(table.to_reader())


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


def test_the_types_of_parquet_without_json(tmp_path):
    path = tmp_path / "a.parquet"
    for value in "INTERVAL 1 DAY", "[INTERVAL 1 DAY]":
        duckdb.sql(f"COPY (SELECT 1 k, {value} v) TO '{path}'")
        with pytest.raises(SourceError, match="the column v has the type INTERVAL"):
            file_rows(path)
        assert file_rows(path, value_field="k") == {"1": "1"}
    polars.select(k=polars.lit(1, polars.Int128)).write_parquet(path)
    with pytest.raises(SourceError, match=r"such as Int128.*cast"):
        file_rows(path)


def test_the_parts_of_hive_have_no_extension(tmp_path):
    (tmp_path / "r=eu").mkdir()
    parquet.write_table(pa.table({"k": [1]}), tmp_path / "r=eu/000000_0")
    for format in None, "parquet":
        assert file_rows(tmp_path, format=format) == {"1": '{"k":1,"r":"eu"}'}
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
