"""A long value takes memory in proportion to its size, whether it is valid or not."""

import tracemalloc

import pytest

from kvnode.pipeline.source.parsing.settings import parse_alone

SIZE = 200_000
BYTES_PER_CHARACTER_MAX = 25  # a pattern that can backtrack keeps about 100


@pytest.mark.parametrize("end", ["", '"', '" x', '"""', "\\\nb = 1"])
@pytest.mark.parametrize(
    ("format", "start", "repeated"),
    [
        ("ini", 'a = "', "x"),
        ("ini", 'a = """', "x"),
        ("ini", 'a = "', '\\"'),
        ("ini", "a = ", "x "),
        ("ini", "a = 1\n  ", "x "),
        ("ini", "[", "] "),
        ("yaml", "a: 1", ":1"),
        ("json", '{"a": "', "x"),
        ("toml", 'a = "', "x"),
        ("properties", "a = ", "x"),
    ],
)
def test_a_long_value(format: str, start: str, repeated: str, end: str) -> None:
    parse_alone(b"", format, "a")  # loads the library
    data = (start + repeated * (SIZE // len(repeated)) + end).encode()
    tracemalloc.start()
    try:
        parse_alone(data, format, "a")
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < BYTES_PER_CHARACTER_MAX * SIZE
