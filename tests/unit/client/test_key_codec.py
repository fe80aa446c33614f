"""The codec between a path with its value, and a key with its value and metadata."""

import re
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.client.recipes import key_types
from kvnode.client.recipes.key_codec import TOP, Codec, Value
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
