"""The codec between a path with its value, and a key with its value and metadata."""

import re
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.base.limits import METADATA_BYTES_MAX
from kvnode.client.recipes import key_types
from kvnode.client.recipes.key_codec import TOP, Codec, Value, needed_metadata
from kvnode.client.recipes.nested_data import nest

FORMAT_OF_0_9 = re.compile(rb"|t1[-tybnzujx][./eiu]*(:[0-9,]+)?")


def entry(key: bytes, value: bytes, metadata: bytes) -> SimpleNamespace:
    return SimpleNamespace(key=key, value=value, metadata=metadata)


@pytest.mark.parametrize(
    ("key", "value", "metadata", "expected"),
    [
        (b"/p/a", b"5", b"", {"a": 5}),
        (b"/p/a", b"1.10", b"", {"a": "1.10"}),
        (b"/p/a", b"5", b"t1t", {"a": "5"}),
        (b"/p/a", b"1.10", b"t1n", {"a": 1.1}),
        (b"/p/a", b"", b"t1z", {"a": None}),
        (b"/p/a", b"\xff", b"t1y", {"a": b"\xff"}),
        (b"/p/a", b'["no"]', b"t1j:0,1", {"a": ["no"]}),
        (b"/p/a~1b", b'"5"', b"t1xe", {"a/b": "5"}),
        (b"/p/jobs/0/a.io/scrape", b"no", b"t1b/.i", {"jobs": [{"a.io/scrape": "no"}]}),
        (b"/p/a", b"5", b"another program's", {"a": 5}),
    ],
)
def test_what_0_9_stored(key: bytes, value: bytes, metadata: bytes, expected: dict) -> None:
    assert nest([entry(key, value, metadata)], Codec(b"/p/")) == expected


@given(
    st.lists(st.text("a/~01", min_size=1, max_size=4).map(str.encode), min_size=1, max_size=3),
    st.sampled_from([b"", b"/", b"/p/", b"p/"]),
    st.booleans(),
    st.sampled_from([b"x", b"5", b"False", b"null", b"[1]", b"1.10", b""]),
)
def test_a_text_comes_back_at_its_path(
    names: list[bytes], prefix: bytes, exact: bool, text: bytes
) -> None:
    codec, path = Codec(prefix, exact), TOP
    for name in names:
        path = codec.child(path, name)
    value = Value(key_types.JSON, b'"%s"' % text) if exact else Value(key_types.TEXT, text)
    stored = entry(*codec.encode(path, value.kind, value.data))
    assert FORMAT_OF_0_9.fullmatch(stored.metadata)
    reader = Codec(prefix)
    read_path, read_value = reader.decode(stored)
    assert (reader.names(read_path), read_value) == (names, value)


@pytest.mark.parametrize(
    ("prefix", "key", "names"),
    [
        (b"/p/", b"/p/api/v1", [b"/api", b"v1"]),
        (b"/p/api/", b"/p/api/v1", [b"v1"]),
        (b"/", b"/p/api/v1", [b"p", b"api", b"v1"]),
        # The key was copied to these prefixes, where the name /api would mean another key.
        (b"", b"api/v1", [b"api", b"v1"]),
        (b"/api/", b"/api/api/v1", [b"api", b"v1"]),
    ],
)
def test_a_first_slash_comes_back_only_where_it_gives_the_same_key(
    prefix: bytes, key: bytes, names: list[bytes]
) -> None:
    writer, reader = Codec(b"/p/"), Codec(prefix)
    path = writer.child(writer.child(TOP, b"/api"), b"v1")
    *_, metadata = writer.encode(path, key_types.TEXT, b"x")
    assert reader.names(reader.path_of(key, metadata)) == names


def list_with_runs(runs: tuple[int, ...]) -> SimpleNamespace:
    codec = Codec(b"/p/")
    return entry(*codec.encode(codec.child(TOP, b"a"), key_types.JSON, b'["no","off"]', runs))


def test_the_stored_form_of_a_checksum() -> None:
    assert list_with_runs((0, 2)).metadata == b"t1j:0,2,0,0000,0000000,00000000,00,000,00,0000"


@pytest.mark.parametrize("count", [2, 100, 124, 125, 126])
def test_a_checksum_fits_wherever_the_runs_do_and_adds_nothing_to_their_sum(count: int) -> None:
    stored = list_with_runs((1,) * count)
    assert len(stored.metadata) <= METADATA_BYTES_MAX
    assert FORMAT_OF_0_9.fullmatch(stored.metadata)
    assert sum(map(int, stored.metadata.removeprefix(b"t1j:").split(b","))) == count
    assert Codec(b"/p/").decode(stored)[1].runs == (1,) * count


@pytest.mark.parametrize(
    ("metadata", "value", "needed"),
    [
        (b"t1t", b"hunter2", b""),
        (b"t1t", b"123456", b"t1t"),
        (b"t1t", b"1\xff", b"t1t"),
        (b"t1t/.i", b"a", b"t1-/.i"),
        (b"t1j", b'["a","b"]', b""),
        (b"t1j", b'["a", "b"]', b"t1j"),
        (b"t1j", b"{}", b""),
        (b"t1j", b'{"a":1}', b"t1j"),
        (b"t1b", b"True", b"t1b"),
        (list_with_runs((0, 2)).metadata, b'["no","off"]', b"t1j:0,2"),
        (list_with_runs((0, 2)).metadata, b'["yes","on"]', b""),
        (b"another program's", b"a", b"another program's"),
    ],
)
def test_needed_metadata(metadata: bytes, value: bytes, needed: bytes) -> None:
    assert needed_metadata(metadata, value) == needed
