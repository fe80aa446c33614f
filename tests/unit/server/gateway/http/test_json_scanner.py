"""The scanner agrees with Python's `json` on what is valid, and on where a value ends."""

import itertools
import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvnode.server.gateway.http.json_scanner import JsonError, JsonSplitter, check_syntax

TOKENS = [*'{}[]":,\\/u0 1.eE+-\n\x1f\x7fé', "true", "false", "null", "nul", '"a"', '"a":', "00aF"]


def assert_agrees(text: str) -> None:
    try:
        _, end = json.JSONDecoder().raw_decode(text)
    except json.JSONDecodeError:
        with pytest.raises(JsonError):
            check_syntax(text.encode())
        return
    check_syntax(text.encode())
    assert next(JsonSplitter(len(text.encode())).split(text.encode())).decode() == text[:end]
    for size in range(end):
        with pytest.raises(JsonError, match="unexpected EOF"):
            check_syntax(text[:size].encode())


@settings(max_examples=300)
@given(st.sampled_from(["[%s]", '["%s"]', '{"a":%s}', "{%s}"]), st.lists(st.sampled_from(TOKENS)))
def test_random_texts(template: str, tokens: list[str]) -> None:
    assert_agrees(template % "".join(tokens))


@pytest.mark.parametrize(
    ("template", "tokens"),
    [
        ("[%s]", [*"-01.e+", ""]),
        ("[%s]", [*"[]{},", '""', '"":', ""]),
        ('"%s"', [*'\\"/nx\t', "\\u0a", "F9"]),
    ],
    ids=["numbers", "brackets", "strings"],
)
def test_all_short_texts(template: str, tokens: list[str]) -> None:
    for chosen in itertools.product(tokens, repeat=4):
        assert_agrees(template % "".join(chosen))
