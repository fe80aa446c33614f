"""Data frames: the JSON of each type, and what is refused."""

import datetime
import json
import math
import uuid
from dataclasses import make_dataclass
from decimal import Decimal

import duckdb
import numpy
import pandas
import polars
import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st
from pyarrow import parquet

from kvnode.pipeline import Files, SourceError, Table, validate
from kvnode.pipeline.formats.arrow.columns_to_rows import join_columns
from kvnode.pipeline.formats.arrow.sizes import SLICE_BYTES, SLICE_ROWS, slices_of
from tests.support.files.arrow_rows import contents_of, file_rows, rows_of
from tests.support.files.pipeline_sources import pairs, read

DIGITS = "12345678901234567890123456789012345.670"
TEXT_MAP = pa.map_(pa.string(), pa.float64())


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
        lambda: duckdb.sql("SELECT 1 k, 1::BIGNUM v"),
        lambda: duckdb.sql("SELECT 1 k, 1::VARIANT v"),
        lambda: duckdb.sql("SELECT 1 k, 'POINT(1 2)'::GEOMETRY v"),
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


@pytest.mark.parametrize(
    ("index", "more"),
    [
        ([0, 1, 5], ""),
        ([[7, 7, 7], [0, 1, 5]], ""),
        (["a", "b", "c"], ',"__index_level_0__":"c"'),
        (pandas.Index([0, 1, 5], name="id"), ',"id":5'),
    ],
)
def test_row_numbers_are_dropped_on_every_way(tmp_path, index, more):
    frame = pandas.DataFrame({"k": [1, 2, 3]}, index)
    frame.to_parquet(tmp_path / "a.parquet")
    assert rows_of(frame)["3"] == f'{{"k":3{more}}}'
    assert rows_of(frame) == rows_of(pa.table(frame)) == file_rows(tmp_path / "a.parquet")
    assert rows_of(duckdb.read_parquet(str(tmp_path / "a.parquet")).df()) == rows_of(frame)


def test_an_index_stays_if_it_is_asked_for_or_has_a_name():
    frame = pandas.DataFrame({"k": [1, 2, 3]}, [0, 1, 5])
    for table in frame, pa.table(frame):
        assert [*rows_of(table, "{__index_level_0__}")] == ["0", "1", "5"]
    assert rows_of(pa.table(frame.rename_axis("k")))["3"] == '{"k":3,"__index_level_0__":5}'


@pytest.mark.parametrize(
    ("keys", "reason"),
    [
        (pa.array([1001.0]), r'is a float.*astype\("Int64"\)'),
        (pa.array([1.5], pa.float32()).dictionary_encode(), "is a float"),
        (pa.array([b"EU"]), "is binary.*cast it to a string"),
        (pa.array([b"EU"], pa.binary(2)), "is binary"),
    ],
)
def test_a_key_is_no_float_and_not_binary(keys, reason):
    table = pa.table({"k": keys, "other": [1]})
    with pytest.raises(SourceError, match=r"the key's field \{k\} " + reason):
        contents_of(table)
    assert len(rows_of(table, "{other}")) == 1


def test_the_casts_that_make_a_key():
    frame = pandas.DataFrame({"k": [1001, None], "b": [b"EU", b"US"]}).dropna()
    assert [*rows_of(frame.astype({"k": "Int64"}))] == ["1001"]
    assert [*rows_of(frame.assign(k=frame.b.str.decode("utf-8")))] == ["EU"]
    assert [*rows_of(frame.assign(k=frame.b.map(bytes.hex)))] == ["4555"]
    assert [*rows_of(pa.table({"k": [Decimal("1.0")]}))] == ["1.0"]


LONG = "x" * (SLICE_BYTES // 4)
TEXTS = ["a"] * 50 + [LONG] * 20 + [None] * 50


@pytest.mark.parametrize(
    "make",
    [
        lambda: pa.array(TEXTS),
        lambda: pa.array(TEXTS, pa.string_view()),
        lambda: pa.array(TEXTS).dictionary_encode(),
        lambda: pa.array(TEXTS, pa.json_()),
        lambda: polars.Series(TEXTS, dtype=polars.Categorical),
        lambda: polars.Series([[{"a": text}] for text in TEXTS]),
        lambda: pa.array([[("a", text)] for text in TEXTS], pa.map_(pa.string(), pa.string())),
    ],
)
def test_slices_are_cut_by_their_bytes(make):
    batch = pa.record_batch({"v": pa.chunked_array(make()).chunk(0)}).slice(1)
    slices = [rows for rows, _ in slices_of(batch)]
    assert [row for rows in slices for row in rows.to_pylist()] == batch.to_pylist()
    assert max(len(str(rows.to_pylist())) for rows in slices) < SLICE_BYTES
    assert len(slices) < 20


def test_a_row_that_no_key_can_hold_is_not_converted():
    items = pa.DictionaryArray.from_arrays([0] * 100_000, [LONG])
    contents = contents_of(
        pa.table({"k": [1, 2], "v": pa.ListArray.from_arrays([0, 1, 100_000], items)})
    )
    assert [*map(str, contents.problems)] == [
        "<table>:2: the row has over 64 MiB, which no key can hold"
    ]
    assert contents.records.item_count == 1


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
        [1.5, 1],
        [{"a": NOON}, {"b": NOON}],
        [{"a": math.inf}, {"b": 1}],
        [{"a": make_dataclass("Empty", [])()}, None],
        [2**70, 1],
        [1j, None],
        [numpy.True_, 2],
        [{"a": numpy.timedelta64(1, "ns")}, {"b": 1}],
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
        ([{"a": NOON}, {"a": None}], '{"a":"2027-01-05T12:00:00"}'),
        ([{"size": 1}, {"size": 1.5, "colour": "red"}], '{"size":1}'),
        ([{"size": 1}, {"size": 1.5}], '{"size":1}'),
        ([[{"a": 2**70}, "b", math.nan], pandas.NA], f'[{{"a":{2**70}}},"b",null]'),
        ([{}, {"a": 1}], "{}"),
        ([{"a": numpy.int64(1), "b": numpy.float64(2)}, {"c": 1}], '{"a":1,"b":2.0}'),
        ([{"a": numpy.array([1, 2]), "b": pandas.NA}, {"c": 1}], '{"a":[1,2],"b":null}'),
        ([{"a": numpy.True_}, {"a": 2}], '{"a":true}'),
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


def test_columns_that_are_too_short():
    assert join_columns([b"(", b",", b")"], [b"a\n\n", b"1\n2\n"], 2) == [b"(a,1)", b"(,2)"]
    with pytest.raises(ValueError, match="too few lines"):
        join_columns([b"", b""], [b"a\nb"], 2)
