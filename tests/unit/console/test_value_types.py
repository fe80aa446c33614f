"""The names that the console gives to types."""

import pytest

from kvnode.console.value_types import maybe_type_name


@pytest.mark.parametrize(
    ("value", "metadata", "name"),
    [
        (b"hello", b"", None),
        (b"", b"", None),
        (b"1.10", b"", None),
        (b"1\xff", b"", None),
        (b"hello", b"t1-i", None),
        (b"hello", b"of another program", None),
        (b"8080", b"", "number"),
        (b"False", b"", "boolean"),
        (b"null", b"", "null"),
        (b"[1]", b"", "list"),
        (b"8080", b"t1t", "text"),
        (b"1.10", b"t1n", "number"),
        (b"many", b"t1n", "text"),
        (b"no", b"t1b", "boolean"),
        (b"", b"t1z", "null"),
        (b"2027-03-09", b"t1u", "unquoted"),
        (b"\xff", b"t1y", "binary"),
        (b' {"a": 1}', b"t1j", "map"),
        (b'"8080"', b"t1x", "text"),
        (b"-1e3", b"t1x", "number"),
    ],
)
def test_names(value: bytes, metadata: bytes, name: str | None) -> None:
    assert maybe_type_name(value, metadata) == name
