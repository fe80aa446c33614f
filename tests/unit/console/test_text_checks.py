"""What a search matches, and which values get a warning."""

from typing import Any

import pytest

from kvnode.console.text_checks import matcher, problems


@pytest.mark.parametrize(
    ("first", "other"),
    [
        ("äpfel", "Äpfel"),
        ("äpfel", "A\u0308PFEL"),
        ("straße", "STRASSE"),
        ("москва", "МОСКВА"),
        ("οδος", "ΟΔΟΣ"),
        ("istanbul", "İSTANBUL"),
        ("\u0131ş\u0131k", "IŞIK"),
        ("한", "\u1112\u1161\u11ab"),
        ("a b", "A\u00a0B"),
        ("file", "\ufb01le"),
    ],
)
def test_a_search_ignores_case_and_form(first: str, other: str) -> None:
    for text, data in ((first, other), (other, first)):
        assert matcher(text.encode())(b"\xff/" + data.encode() + b"s")
        assert not matcher(text.encode())(data[1:].encode())


def test_a_search_tells_letters_apart_and_finds_bytes() -> None:
    assert not matcher(b"a")("ä".encode()) and not matcher("ä".encode())(b"a")
    assert matcher(b"\xc3")("ä".encode())


def test_a_million_accents_are_cheap() -> None:
    assert matcher("É".encode())(("\u0301\u0316\uff9e" * 350_000 + "é").encode())


@pytest.mark.parametrize(
    ("format", "value", "problem"),
    [
        ("json", b'{\n"a": 1,\n"b" 2}', "Line 3: not JSON"),
        ("json", b"", "not JSON"),
        ("json", b"[NaN]", "the value at /0 is NaN"),
        ("json", b'{"a": 1, "a": 2}', "the name a is given twice"),
        ("json", b"[" * 100_000, "too deeply"),
        ("json", b'"\xff"', "not UTF-8"),
        ("yaml", b"a: 1\n b: 2", "Line 2: not YAML"),
        ("yaml", b"a:\n\t- 1", "Line 2: not YAML"),
        ("yaml", b"a: 1\na: 2", "given twice"),
        ("yaml", b"a: *b", "undefined alias"),
        ("yaml", b"a: 1\n---\n[", "not YAML"),
        ("yaml", b"[" * 100_000, "nest"),
    ],
    ids=lambda part: str(part)[:20],
)
def test_faults(format: Any, value: bytes, problem: str) -> None:
    (found,) = problems(value, format)
    assert problem in found


def test_valid_values() -> None:
    assert problems(b"[1e999, " + b"9" * 5000 + b"]", "json") == problems(b"null", "json") == []
    assert problems(b"a: !Ref b\n---\nc: &x 1\nd: *x\n", "yaml") == problems(b"", "yaml") == []
