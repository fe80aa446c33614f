"""An INI value is read as its program reads it, or it is refused with a remedy that works."""

import configparser
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.pipeline import Files, SourceError, validate
from kvnode.pipeline.formats import ini_files, tree
from kvnode.pipeline.formats.reading import Allowance, FormatError
from tests.support.files.pipeline_sources import write_files


def read(text: str, path: str = "a.ini", **options: bool) -> dict:
    parsed = ini_files.parse(tree.Input(text, path, 0, Allowance(), **options))
    if parsed.invalid:
        raise parsed.invalid[0]
    return tree.plain(parsed.roots[0], str) if parsed.roots else {}


def refusal(text: str, **options: bool) -> str:
    with pytest.raises(FormatError) as raised:
        read(text, **options)
    return raised.value.reason


@pytest.mark.parametrize("inline_comments", [False, True])
@pytest.mark.parametrize(
    ("written", "value"),
    [
        (r'"say \"hi\""', 'say "hi"'),
        (r'"say \" ; and \\"', 'say " ; and \\'),
        ("""'say "hi"'""", 'say "hi"'),
        ('''"it's"''', "it's"),
        ('""', ""),
        ('" a ; b "', " a ; b "),
        ('"""#pass;word"""', "#pass;word"),
        ('''"""say "hi""""''', 'say "hi"'),
        ("'''one\n[two]\n# three = 3'''", "one\n[two]\n# three = 3"),
        ("C:\\data\\", "C:\\data\\"),
        ("C:\\", "C:\\"),
        ("\\\\host\\my share\\", "\\\\host\\my share\\"),
        ("%APPDATA%\\", "%APPDATA%\\"),
        ("..\\", "..\\"),
        ("logs\\app\\", "logs\\app\\"),
        ("C:\\a;D:\\R&D - old\\", "C:\\a;D:\\R&D - old\\"),
        ('"C:\\data\\"', "C:\\data\\"),
        (r'"\\host\share"', r"\\host\share"),
        (r'"C:\My App\a.exe" --verbose', r'"C:\My App\a.exe" --verbose'),
        ('echo "a ; b"', 'echo "a ; b"'),
        ("it's a 5\" disk", "it's a 5\" disk"),
        ("a;b#c", "a;b#c"),
        ("#fff", "#fff"),
        ("logs\\\n", "logs\\"),
        ("\n  check {args:all}", "\ncheck {args:all}"),
        ("lint\n  check {args:all}\n\n  run --level=2", "lint\ncheck {args:all}\n\nrun --level=2"),
        ("\n  run \\\n  --fast", "\nrun \\\n--fast"),
        ("one:80\n  two:80", "one:80\ntwo:80"),
        ("\xa0db\u200b", "db"),
        ('\xa0"db"\u200b', "db"),
    ],
)
def test_a_value(written: str, value: str, inline_comments: bool) -> None:
    text = f"[s]\na = {written}\nb = 2\n"
    assert read(text, inline_comments=inline_comments) == {"s": {"a": value, "b": "2"}}


@pytest.mark.parametrize(
    "written",
    [
        '"say ""hi"""',
        '"say "hi""',
        "'it''s'",
        r"'it\'s'",
        '"a" "b"',
        "`a`",
        r'"C:\\data"',
        r'"say \"hi\"\n"',
        '"one\ntwo = 2"',
        "'one\ntwo = 2'",
        "`one\ntwo = 2`",
        '"one\n  two"',
        'say "one\ntwo = 2"',
        "'tis the season",
        "one\n  two = 2",
        "\n  two: 2",
        "\n  [two]",
    ],
)
def test_triple_quotes_are_the_remedy_for_an_unclear_value(written: str) -> None:
    assert 'between """ and """' in refusal(f"a = {written}\nb = 2")
    assert read(f'a = """{written}"""\nb = 2') == {"a": written, "b": "2"}


def test_triple_quotes_that_are_not_closed() -> None:
    assert 'end the value with """' in refusal('a = """one\nb = 2')
    assert read('a = """one"""\nb = 2') == {"a": "one", "b": "2"}


@pytest.mark.parametrize(
    "first",
    [
        "one ",
        "one,",
        "logs",
        "C:\\a.exe ",
        "C:\\a\\;",
        "sed s/\\./x/",
        "echo a\\nb",
        "C:\\a.exe --x",
    ],
)
@pytest.mark.parametrize("second", ["two = 2", "  two", "# a note\ntwo = 2"])
def test_a_backslash_that_may_continue_the_line(first: str, second: str) -> None:
    assert "join the lines, or put the value in quotes" in refusal(f"a = {first}\\\n{second}")
    assert read(f"a = {first}two") == {"a": f"{first}two"}
    assert read(f'a = "{first}\\"\ntwo = 2') == {"a": f"{first}\\", "two": "2"}


def test_an_indented_name_is_read_once_it_is_aligned() -> None:
    assert "align it" in refusal("a =\n  b = 2")
    assert read("a =\nb = 2") == read("  a =\n  b = 2") == {"a": "", "b": "2"}


def test_the_files_of_python_tools_are_read_as_by_configparser() -> None:
    text = """
[testenv:lint]
setenv =
    PYTHONPATH = {toxinidir}
    # a note

    LEVEL=2
deps = pytest
    py314: mypy; python_version>"3"
commands = check {args:all} \\
    --level=2
[pytest]
markers =
    slow: takes a minute
"""
    owner = configparser.RawConfigParser()
    owner.read_string(text)
    assert read(text) == {name: dict(owner[name]) for name in owner.sections()}


def test_the_name_of_a_file_may_show_that_all_its_sections_are_for_python() -> None:
    text = "[gh-actions]\npython =\n    3.14: py314"
    assert "align it" in refusal(text)
    assert read(text, "src/tox.ini") == {"gh-actions": {"python": "\n3.14: py314"}}


@pytest.mark.parametrize(
    ("written", "value"),
    [
        (" db ; a note", "db"),
        (" db\t# it's a note", "db"),
        (' "db ; 1" ; a "note"', "db ; 1"),
        (' "db";a note', "db"),
        (" #fff ; white", "#fff"),
        (" #add it later", ""),
        (";a note", ""),
    ],
)
def test_a_comment_after_a_value(written: str, value: str) -> None:
    assert "add --inline-comments, or else put the value in quotes" in refusal(f"a ={written}")
    assert read(f"a ={written}", inline_comments=True) == {"a": value}


def test_the_option_for_comments_reaches_the_reader(tmp_path: Path) -> None:
    write_files(tmp_path, {"a.ini": "[db]\nHOST = db ; a note"})
    with pytest.raises(SourceError, match=r"Files\(inline_comments=True\)"):
        validate(tmp_path)
    assert validate(Files(tmp_path, inline_comments=True)).keys == 1
    write_files(tmp_path, {".kvnode.yml": "inline-comments: true"})
    assert validate(tmp_path).keys == 1


def test_quotes_keep_what_looks_like_a_comment() -> None:
    assert read('a = "db ; 1"') == {"a": "db ; 1"}


def test_comments_end_the_further_lines_of_a_value() -> None:
    assert read("a = ; none\n  b # one\n  c", inline_comments=True) == {"a": "\nb\nc"}


def test_a_section_without_names_gives_no_key() -> None:
    assert read("[a]\n; b = 1\n[c]\nd = 2\n[e]") == {"c": {"d": "2"}}
    assert read("[a]\n; b = 1") == {}


def test_the_remedies_for_a_name() -> None:
    assert "write NAME =" in refusal("skip-networking")
    assert read("skip-networking =") == {"skip-networking": ""}
    assert "a [section], or a space after the colon" in refusal("Log:Level=1")
    assert read("[Log]\nLevel=1") == {"Log": {"Level": "1"}}
    assert read("Log: Level=1") == {"Log": "Level=1"}


@given(st.text("ab \"'\\\n=;#[]", max_size=12).filter(lambda text: '"""' not in text + '""'))
def test_triple_quotes_hold_any_text(text: str) -> None:
    assert read(f'a = """{text}"""\nb = 2') == {"a": text, "b": "2"}
