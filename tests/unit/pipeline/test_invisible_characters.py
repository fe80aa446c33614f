"""Byte order marks at the start of a line, and invisible characters in names."""

import json
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.pipeline import Files, SourceError, validate
from tests.support.files.pipeline_sources import pairs, read, read_text, write_files

BOM = "\ufeff"
ENV_LINES = [
    "A=1",
    "export B=2",
    "  C = 3 # c",
    "'D'=4",
    "# E=5",
    "",
    f"F={BOM}6",
    f'export G="7\n{BOM}H=8\n{BOM}"',
    f"I='9\\\\\n{BOM}{BOM}# 10'",
    "invalid",
]
PROPERTIES_LINES = ["a=1", "  b : 2", "# c=3\\", "! d=4", "", f"e={BOM}5", f"f=6\\\n{BOM}g=7", "h"]


@pytest.fixture(autouse=True)
def empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("a.env", f"{BOM}A=1\n{BOM}B=2\n", {"A": "1", "B": "2"}),
        ("a.properties", f"{BOM}A=1\n{BOM}B=2\n", {"A": "1", "B": "2"}),
        ("a.env", f'A=1\n{BOM}B="2\n{BOM}C=3"', {"A": "1", "B": f"2\n{BOM}C=3"}),
        ("a.env", f"A=1\n{BOM}B='2\n{BOM}C=3'", {"A": "1", "B": f"2\n{BOM}C=3"}),
        ("a.properties", f"A=1\\\n{BOM}B=2", {"A": f"1{BOM}B=2"}),
    ],
)
def test_a_byte_order_mark_is_skipped_outside_values(
    name: str, text: str | bytes, expected: dict[str, str]
) -> None:
    contents = read_text(text, name)
    assert contents.problems == contents.notes == []
    assert {key.decode(): value.decode() for key, value in pairs(contents).items()} == expected


@pytest.mark.parametrize(
    ("name", "lines"), [("a.env", ENV_LINES), ("a.properties", PROPERTIES_LINES)]
)
@given(data=st.data(), newline=st.sampled_from(["\n", "\r\n", "\r"]))
def test_concatenated_files_are_read_as_without_their_marks(
    name: str, lines: list[str], data: st.DataObject, newline: str
) -> None:
    def outcome(parts: list[str]) -> object:
        contents = read_text("\n".join(parts).replace("\n", newline), name, override=True)
        return list(contents.records), contents.problems, contents.notes

    parts = [lines[0], *data.draw(st.lists(st.sampled_from(lines)))]
    marked = [BOM * data.draw(st.integers(0, 2)) + part for part in parts]
    assert outcome(marked) == outcome(parts)


def test_a_byte_order_mark_hides_no_profile_and_no_merge_conflict() -> None:
    text = f"a=1\n{BOM}#---\n{BOM}spring.config.activate.on-profile=prod\na=2"
    Path("a.properties").write_text(text)
    assert pairs(read(Files("a.properties", documents=[1]))) == {b"a": b"1"}
    [problem] = read_text(f"a=1\n{BOM}<<<<<<< HEAD\n", "a.properties").problems
    assert "merge conflict" in problem.reason


@pytest.mark.parametrize("override", [False, True])
@pytest.mark.parametrize(
    ("name", "text", "code"),
    [
        ("a.env", "A=1\nB\u200b=secret", "200B"),
        ("a.env", f"A=1\nexport {BOM}B=secret", "FEFF"),
        ("a.properties", "a=1\n\u2060b=secret", "2060"),
        ("a.properties", f"a=1\nb\\\n{BOM}c=secret", "FEFF"),
        ("a.properties", "a=1\nb\xadc=secret", "00AD"),
        ("a.yml", f"a: 1\nb{BOM}: secret", "FEFF"),
        ("a.yml", "a: 1\nb\u200e: {c: secret, d: secret}", "200E"),
        ("a.yml", "a: 1\nb: [{c\u200b: secret}]", "200B"),
        ("a.json", '{"a": 1,\n"b\u202e": "secret"}', "202E"),
        ("a.toml", 'a = 1\n"b\U000e0041" = "secret"', "E0041"),
        ("a.yml", "a:\n\xa0\xa0b: secret", "00A0"),
        ("a.properties", "a=1\nb\xa0= secret", "00A0"),
        ("a.json", '{"a": 1,\n"b\u3000": "secret"}', "3000"),
    ],
)
def test_an_invisible_character_in_a_name_is_refused(
    name: str, text: str, code: str, override: bool
) -> None:
    Path(name).write_text(text)
    with pytest.raises(SourceError) as raised:
        validate(name, override=override)
    [problem] = map(str, raised.value.problems)
    assert problem.startswith(f"{name}:2: ") and f"U+{code}" in problem
    assert problem.isascii() and "secret" not in problem


def test_an_escape_is_visible_and_therefore_meant() -> None:
    assert pairs(read_text('{"a\\u200b": "\xa0"}', "a.json")) == {"a\u200b".encode(): b"\xc2\xa0"}


def test_a_byte_order_mark_before_a_comment_indents_nothing() -> None:
    assert not read_text(f"a:\n{BOM}# c\n{BOM}\nb: 1", "a.yml").problems


def test_a_file_name_is_refused_if_it_enters_the_keys() -> None:
    write_files("c", {"db\u200b.env": "A=1"})
    with pytest.raises(SourceError, match=r"U\+200B"):
        validate("c")
    assert validate(Files("c", file_names=False)).keys == 1


@pytest.mark.parametrize(
    "name",
    [
        "a\u200db",
        "a\u200cb",
        "ключ\u200d",
        "名\u200c前",
        "\u200cنام",
        "نام\u200c",
        "نام\u200bها",
        "a\u200d👩",
        "👩\u200d",
        "🏴\U000e0067",
    ],
    ids=ascii,
)
def test_a_joiner_that_joins_nothing_is_refused(name: str) -> None:
    assert read_text(f"{name}=1", "a.env").problems


@pytest.mark.parametrize(
    "name",
    [
        "می\u200cخواهم",  # Persian
        "API\u200cها",  # a Persian suffix
        "क्\u200dष",  # Devanagari
        "র\u200d্যাব",  # Bengali
        "ශ්\u200dරී",  # Sinhala
        "അവന്\u200d",  # Malayalam, at the end of a word
        "ಫೈಲ್\u200c",  # Kannada, at the end of a word
        "ᠬᠠᠷ\u180eᠠ",  # Mongolian
        "\u0600١٢",  # the Arabic number sign is a visible format character
        "👩🏽\u200d💻",
        "❤\ufe0f\u200d🔥",
        "🏴\U000e0067\U000e0062\U000e0073\U000e0063\U000e0074\U000e007f",  # the flag of Scotland
        "größe",
    ],
    ids=ascii,
)
def test_what_a_script_or_an_emoji_needs_is_accepted(name: str) -> None:
    write_files(
        "c",
        {"a.json": json.dumps({name: "a\u200bb"}, ensure_ascii=False), "b.env": f"{name}=a\u200bb"},
    )
    assert validate("c").keys


def test_a_space_between_words_is_accepted() -> None:
    assert not read_text('{"a\xa0b": 1, "姓\u3000名": 1, " e\\n": 1}', "a.json").problems
