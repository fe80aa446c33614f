"""Checks that hints are usable: it makes mistakes, and follows the advice that it gets."""

import ast
import re
import shlex
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from kvnode.base.text.suggestions import suggest
from kvnode.cli import global_flags
from kvnode.cli.catalog import COMMANDS, load_family
from kvnode.cli.command_lookup import split
from kvnode.cli.command_suggestions import COMMAND_MEANINGS, OTHER_WAYS, SUBCOMMAND_MEANINGS
from kvnode.cli.fault import Fault
from kvnode.cli.flag_suggestions import _FOR_AN_ARGUMENT, _OTHER_FORMS, MEANINGS
from kvnode.cli.flags import Args, by_spelling
from kvnode.cli.help import read_help
from kvnode.cli.output.responses import FORMATS
from kvnode.config.loader import is_flag
from tests.support.clients.commands import Run
from tests.support.paths import ROOT

ALL = {name: command for top in COMMANDS for name, command in load_family(top).items()}
FLAGS = {name: by_spelling([*command.flags, *command.shared]) for name, command in ALL.items()}
ANY_FLAG = {"--help", *(spelling for flags in FLAGS.values() for spelling in flags)}
FLAG = re.compile(r"(?<![\w-])--[a-z][a-z0-9-]*[a-z0-9](?![\w*-])")
UNDECLARED = {
    "--version",
    "--origin",
    "--kvnode-url",
    "--kvnode-native-url",
    "--host",
    "--init",
    "--recursive",
    "--local",
    "--netrc",
}
"""The first two are parsed by hand. The others belong to pytest, Locust, Git and curl."""
VARIABLE = "VARIABLE"
"""It stands for a field of an f-string."""


def meant(text: str) -> list[str]:
    found = re.search(r"did you mean (.*)\?", text)
    return found[1].split(" or ") if found else []


# --- guesses --------------------------------------------------------------------------------------


def test_what_newcomers_have_typed(bare: Run) -> None:
    wanted = {
        "tree": "ls",
        "keys": "ls",
        "SET": "put",
        "edit": "ui",
        "certs": "cert",
        "apply": "import",
        "ping": "endpoint health",
        "cert create-ca": "create",
        "bench put -n 1000": "--total",
        "get a --recurse": "--prefix",
        "get a --count": "--count-only",
        "get a --value-only": "--print-value-only",
        "cert create --user a": "--users",
    }
    assert {line: " ".join(meant(bare(*line.split()).err)) for line in wanted} == wanted


def test_a_guess_for_the_version_starts_no_node() -> None:
    assert split(["-v"]) == split(["-V"]) == split(["--version"])
    assert split(["-v"], "etcd")[0] == split(["-v", "--name=a"])[0] == "serve"


def test_an_unrelated_word_gets_no_suggestion(bare: Run) -> None:
    words = "whoami doctor debug slowlog incr exists flush commit merge clone report shell ps cd"
    flags = "import --atomic", "get --pretty", "del --force", "put --file", "del --yes"
    assert [line for line in (*words.split(), *flags) if meant(bare(*line.split()).err)] == []


def test_each_guessed_command_leads_to_a_real_one(bare: Run) -> None:
    for guess, commands in COMMAND_MEANINGS.items():
        assert meant(bare(guess, "--help").err) == commands.split(" or "), guess
        assert set(commands.split(" or ")) <= ALL.keys()
    for guess, advice in OTHER_WAYS.items():
        assert advice in bare(guess, "--help").err
    subcommands = {name.partition(" ")[2] for name in ALL}
    assert set(" ".join(SUBCOMMAND_MEANINGS.values()).split()) <= subcommands


def test_each_guessed_flag_leads_to_a_real_one() -> None:
    assert {f"--{name}" for names in MEANINGS.values() for name in names} <= ANY_FLAG
    advice = [(name, text) for name, _, text in _OTHER_FORMS] + [*_FOR_AN_ARGUMENT.items()]
    for name, text in advice:
        assert set(FLAG.findall(re.sub("`.*?`", "", text))) <= FLAGS[name].keys(), text
    for name, guesses, text in _OTHER_FORMS:
        for guess in guesses.split():
            with pytest.raises(Fault) as caught:
                ALL[name].parse(name, [f"--{guess}"])
            assert caught.value.hint == text


def typos(word: str) -> set[str]:
    """Returns the word with one character dropped, doubled, replaced, or swapped with the next."""
    found = set()
    for at, char in enumerate(word):
        before, after = word[:at], word[at + 1 :]
        found |= {before + middle + after for middle in ("", char * 2, "q")}
        found.add(before + after[:1] + char + after[1:])
    return found


@pytest.mark.slow(seconds=5)
def test_each_typo_leads_back() -> None:
    for names in [*COMMANDS], [flag[2:] for flag in FLAGS["get"]]:
        origins = {name: typos(name) for name in names if len(name) > 2}
        for typo in set().union(*origins.values()) - set(names):
            (found,) = meant(suggest(typo, names))
            assert typo in typos(found) or len(typo) <= 3, typo


# --- formats --------------------------------------------------------------------------------------


class Connecting(BaseException):
    """A command has accepted its arguments."""


def test_exactly_the_formats_that_work_are_offered(
    bare: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = global_flags.setting

    def setting(args: Args, name: str, default: object = None) -> object:
        if name == "endpoints":
            raise Connecting
        return real(args, name, default)

    def offered(line: str, format: str) -> list[str]:
        with suppress(Connecting):
            if found := re.search("Hint: use -w (.*)", bare("-w", format, *shlex.split(line)).err):
                return found[1].split(" or ")
        return []

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setattr(global_flags, "setting", setting)
    monkeypatch.setattr("kvnode.cli.passwords.getpass", lambda *_: "secret")
    headings = "Key-value", "Pipelines", "Concurrency", "Cluster", "Authentication"
    checked = []
    for name, command in ALL.items():
        top = name.split()[0]
        if command.shared and COMMANDS[top].heading in headings and top not in ("ui", "backup"):
            examples = "\n".join(read_help(command).examples).replace("\\\n", "")
            line = re.findall(rf"^kvnode ({name}[^<>|\n]*)", examples, re.M)[0]
            line = re.sub(r" -w \w+", "", line)
            if formats := offered(line, "yaml"):
                for format in FORMATS:
                    assert offered(line, format) == ([] if format in formats else formats), line
                checked.append(name)
    assert len(checked) > 40 and "get" in checked


# --- messages -------------------------------------------------------------------------------------


def texts_in(node: ast.AST) -> Iterator[str]:
    """Yields the strings and f-strings of some code, including its docstrings."""
    if isinstance(node, ast.JoinedStr):
        yield "".join(
            str(part.value) if isinstance(part, ast.Constant) else VARIABLE for part in node.values
        )
    elif isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node.value
    else:
        for child in ast.iter_child_nodes(node):
            yield from texts_in(child)


def is_accepted(line: str) -> bool:
    """Returns whether `kvnode LINE` has a command, and flags and arguments that it takes."""
    words = shlex.split(re.split(" [<>|]", line)[0])
    name = " ".join(words[:2]) if " ".join(words[:2]) in ALL else words[0]
    rest = words[len(name.split()) :]
    if name.isupper() or name in ("help", "--help", "--version"):
        return True
    if name in ("serve", "config show") or name.startswith("--"):
        return all(
            is_flag(flag[2:]) or flag in ("--help", "--origin") for flag in FLAG.findall(line)
        )
    if name not in ALL:
        return name in COMMANDS and (not rest or rest[0].isupper() or rest == ["--help"])
    command = ALL[name]
    # A placeholder is no valid value, and a sentence may name a flag without its value.
    lenient = command._replace(flags=[flag._replace(parse=str) for flag in command.flags])
    if rest and rest[-1] in FLAGS[name] and FLAGS[name][rest[-1]].metavar:
        rest.append(VARIABLE)
    try:
        args = lenient.parse(name, rest)
    except Fault:
        return False
    return "..." in command.usage or len(args.positional) <= len(command.usage.split())


def dead_ends(text: str) -> list[str]:
    lines = re.findall(r"`kvnode ([^`]+)`", " ".join(text.split()))
    return [line for line in lines if not is_accepted(line)]


def test_the_search_finds_dead_ends() -> None:
    wrong = [
        "tree",
        "lease ls",
        "get a --recurse",
        "du /a/ /b/",
        "del --prefix a b c",
        "serve --typo",
    ]
    assert dead_ends(" or ".join(f"`kvnode {line}`" for line in [*wrong, "ls /a"])) == wrong


@pytest.mark.slow(seconds=5)
def test_each_command_and_flag_that_a_message_names_exists() -> None:
    wrong = []
    for path in (ROOT / "kvnode").rglob("*.py"):
        for text in texts_in(ast.parse(path.read_text())):
            unknown = [
                flag
                for flag in FLAG.findall(text)
                if flag not in ANY_FLAG | UNDECLARED and not is_flag(flag[2:])
            ]
            wrong += [(path.name, mistake) for mistake in dead_ends(text) + unknown]
    assert not wrong, "\n".join(map(str, wrong))
