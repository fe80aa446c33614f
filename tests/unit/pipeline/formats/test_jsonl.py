"""Reading and writing JSONL."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.pipeline import SourceError
from kvnode.pipeline.formats.jsonl import encode_lines
from tests.support.files.pipeline_sources import DATA, entries, pairs, read_text


def test_sample() -> None:
    assert pairs(read_text((DATA / "records.jsonl").read_bytes(), "a.jsonl", override=True)) == {
        b"plain": b"text",
        b"order": b"fields in any order",
        b"again": b"second",
        b"empty": b"",
        b"binary": b"\0\xff\1\2",
        "unicode/\u00e9\U0001f600".encode(): b'\0\n"\xc3\xa9',
    }


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        (b'{"key":"a"}', "neither `value` nor `value_b64`"),
        (b'{"value":"a"}', "neither `key` nor `key_b64`"),
        (b'{"key":"","value":"a"}', "key is empty"),
        (b'{"key":1,"value":"a"}', "Expected `str`"),
        (b'{"key":"a","value":1}', "Expected `str"),
        (b'{"key":"a","value":null}', "Expected `str"),
        (b'{"key":"a","value":"b","value_b64":"aGk="}', "has both"),
        (b'{"key":"a","value":"b","lease":7}', "unknown field `lease`"),
        (b'{"key":"a","value_b64":"?"}', "base64"),
        (b'{"key":"a","value":"b"', "not JSON"),
        (b'{"key":"a","value":"b"}{"key":"c","value":"d"}', "not JSON"),
        (b'{"key":"a",', "not JSON"),
        (b'["a","b"]', "not a record"),
        (b"hello", "not JSON"),
        (b'{"key":"a","value":"\\ud800"}', "not JSON"),
        (b'{"key":"a","key_b64":"YQ==","value":"b"}', "has both"),
        (b'{"key":"a","value":"%s"}' % (b"v" * (3 << 19)), "at most 1572864"),
    ],
    ids=lambda item: repr(item)[:40],
)
def test_bad_line(line: bytes, reason: str) -> None:
    data = b'{"key":"x","value":"1"}\r\n \n' + line + b'\n{"key":"y","value":"2"}'
    contents = read_text(data, "a.jsonl", prefix=b"p/")
    [problem] = contents.problems
    assert str(problem).startswith("a.jsonl:3: ") and reason in problem.reason
    assert pairs(contents) == {b"p/x": b"1", b"p/y": b"2"}


@pytest.mark.parametrize(
    ("line", "reason"), [(b'"\xff"', "not UTF-8"), (b"\x7fELF\0", "binary data")]
)
def test_a_file_that_is_no_text_is_never_skipped(line: bytes, reason: str) -> None:
    with pytest.raises(SourceError, match=f"a.jsonl:2: .*{reason}"):
        read_text(b'{"key":"x","value":"1"}\n' + line, "a.jsonl")


def test_a_record_spanning_lines_is_refused() -> None:
    two = b'{"key":"a","value":"1"}{"key":"b","value":"2"}\n{"key":"c",\n"value":"3"}\n'
    assert [problem.line for problem in read_text(two, "a.jsonl").problems] == [1, 2, 3]


@pytest.mark.parametrize("name", ["b", "/b", "/a/b"])
def test_prefix_and_slash_are_not_doubled(name: str) -> None:
    contents = read_text(f'{{"key":"{name}","value":""}}', "a.jsonl", prefix=b"/a/")
    assert pairs(contents) == {b"/a/b": b""}


@pytest.mark.full
@given(st.sampled_from([b"", b"/", b"/a/", b"\xff"]), st.binary(max_size=3), st.binary())
def test_any_record_reads_back(start: bytes, rest: bytes, value: bytes) -> None:
    key = b"/a/" + start + rest
    for prefix in (b"", b"/", b"/a/"):
        line = encode_lines(entries([(key, value)]), prefix)
        assert pairs(read_text(line, "no-extension", prefix=prefix)) == {key: value}
