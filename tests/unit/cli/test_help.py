"""The help fits a terminal, and its examples are valid command lines."""

import re
import shlex
import sys
from pathlib import Path

import pytest

from kvnode.cli import main
from kvnode.cli.catalog import COMMANDS, load_family
from kvnode.cli.commands.node import NodeCommand
from kvnode.cli.help import describe, flag_default, read_help
from kvnode.config.loader import load_config
from tests.support.clients.commands import Run

ALL = {name: command for top in COMMANDS for name, command in load_family(top).items()}


def test_the_overview_fits_on_one_screen_with_the_prompt(bare: Run) -> None:
    text = bare("--help").out.decode()
    assert len(text.splitlines()) < 24 and max(map(len, text.splitlines())) <= 80
    assert "kvnode help --all" in text and "\n  top " in text and "\n  bench " in text


def test_each_flag_shows_the_choices_and_the_default_of_its_definition() -> None:
    for command in ALL.values():
        for flag in (*command.flags, *command.shared):
            text = " ".join(describe([flag]).split())
            assert set(flag.choices) <= set(re.split(r"[ ,:;()]", text)), text
            if flag.default:
                assert text.endswith(f"[default: {flag_default(flag)}]")
                assert flag.parse(flag_default(flag)) == flag.default
                assert "  [" not in flag.help, "the help repeats the default"


@pytest.mark.parametrize(
    ("line", "meant"),
    [
        ("etcd", "serve"),
        ("etcd --debug", "serve"),
        ("kvnode --data-dir x", "serve"),
        ("kvnode", "help"),
        ("etcdctl", "help"),
        ("etcdctl --endpoints a:1 --help", "help"),
        ("kvnode --endpoints a:1 help", "help"),
        ("kvnode --endpoints a:1", "no command"),
        ("etcdutl --data-dir x", "no command"),
        ("etcdctl --debug", "no command"),
    ],
)
def test_a_line_without_a_command(line: str, meant: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.argv", f"/usr/bin/{line}".split())
    monkeypatch.setattr("kvnode.cli.help.overview", lambda: sys.exit("help"))
    for ending in "_run", "_fail":
        monkeypatch.setattr(main, ending, lambda what, *_: sys.exit(what))
    with pytest.raises(SystemExit, match=f"^{meant}"):
        main.main()


def test_each_help_starts_with_examples_and_fits_80_columns(bare: Run) -> None:
    for name in *COMMANDS, *ALL:
        lines = bare(*name.split(), "--help").out.decode().splitlines()
        assert lines[1:3] == ["", "Examples:"], name
        assert [line for line in lines if len(line) > 80] == []
        assert bare("help", *name.split()).out.decode().splitlines() == lines


def test_common_flags_come_first_and_none_is_lost(bare: Run) -> None:
    common, other = bare("import", "--help").out.split(b"Common flags:")[1].split(b"Other flags:")
    assert b"--dry-run" in common and b"--json-depth" in other and b"--cacert" not in other
    for command in ALL.values():
        listed = [flag for flags in read_help(command).flags_by_heading.values() for flag in flags]
        assert all(listed.count(flag) == 1 for flag in command.flags)


def parse(line: str) -> str:
    """Parses what follows `kvnode` in a line for the shell. Returns the command's name."""
    words = shlex.split(re.split(" [<>|]", line)[0])
    name = " ".join(words[:2]) if " ".join(words[:2]) in ALL else words[0]
    args = ALL[name].parse(name, words[len(name.split()) :])
    if isinstance(ALL[name], NodeCommand):
        load_config([word for word in args.positional if word != "--origin"], {})
    return name


def test_each_example_parses(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("kvnode.yaml").write_text("name: n1")
    for name, command in ALL.items():
        examples = read_help(command).examples
        assert examples, name
        for example in examples:
            lines = re.findall("^kvnode (.*)", example.replace("\\\n", ""), re.MULTILINE)
            assert name in [parse(line) for line in lines], example
