"""A diff of two JSON values shows the changed fields, and hides no difference."""

import json

import pytest

from kvnode.cli.pipeline.value_diff import value_lines
from kvnode.pipeline import Change


def lines(old: str, new: str) -> list[str]:
    return [*map("".join, value_lines(Change(b"k", new.encode(), old.encode()), {b"k"}))]


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ('{"a":"x","b":"1"}', '{"a": "x", "b": 1}', ['-b: "1"', "+b: 1"]),
        ('{"a":1.10,"b":1}', '{"a":1.1,"b":true}', ["-a: 1.10", "+a: 1.1", "-b: 1", "+b: true"]),
        ('{"a":null,"b":1}', '{"b":1,"c":{}}', ["-a: null", "+c: {}"]),
        ('{"a":[0,{"b.c":1}]}', '{"a":[0,{"b.c":2}]}', ['-a[1]."b.c": 1', '+a[1]."b.c": 2']),
        ("[1,2,3]", "[1,9,2,3]", ["+[1]: 9"]),
        ('{"a":[1,2]}', '{"a":[0,1,3]}', ["-a: [1,2]", "+a: [0,1,3]"]),
        ('{"a":{}}', '{"a":[]}', ["-a: {}", "+a: []"]),
        ("{}", '{"\\n":"\u202e"}', [r'+"\\n": "\u202e"']),
    ],
)
def test_changed_fields(old: str, new: str, expected: list[str]) -> None:
    assert lines(old, new) == expected


@pytest.mark.parametrize(
    "new",
    ['{"a": 1,"b":2}', '{"b":3,"a":1}', '{"a":9,"a":1,"b":3}', '{"a":1', "7", "[" * 2000],
    ids=["spacing", "order", "repeated", "invalid", "number", "deep"],
)
def test_other_differences_show_both_values(new: str) -> None:
    assert lines('{"a":1,"b":2}', new) == ['-"{"a":1,"b":2}"', f'+"{new}"']


def test_the_output_is_bounded() -> None:
    def line_count(name: str, count: int) -> int:
        return len(lines(*(json.dumps({name: [item] * count}) for item in (0, 1))))

    assert line_count("a" * 99, 1000) == 2000
    assert line_count("a" * 100, 1000) == line_count("a", 1001) == 2
