"""Finds the command in a command line. It runs nothing.

As in etcdctl, flags may come before the command. But only a flag's definition says whether the next
word is its value, and most flags are defined by their command. So `_find_command` looks for the
word that explains the flags before it best:

    --endpoints HOST get a     get     All commands have these flags.
    --prefix get a             get     This command has them.
    --ttl 5 get a              get     This command lacks them, and reports the mistake.
    --name backup              serve   The word is the value of a node's flag, and no command.
"""

from collections.abc import Collection, Iterable
from itertools import pairwise

from kvnode.cli.catalog import COMMANDS, load_family
from kvnode.cli.flags import HELP_FLAGS, Flag, by_spelling
from kvnode.cli.global_flags import GLOBAL

HELP_COMMANDS = ("help", *HELP_FLAGS, "-help")


def split(words: list[str], program: str = "kvnode") -> tuple[str, list[str]]:
    """Returns the command's name, or "" if it is missing, and all other arguments.

    The command is `serve` if there are only a node's flags and their values.
    """
    if not words:
        # etcd's service files start `etcd` without arguments.
        return ("serve" if program == "etcd" else "help"), []
    first = words[0].partition("=")[0]
    if first in HELP_COMMANDS or not first.startswith("-"):
        return words[0], words[1:]
    # etcd accepts -v, and ignores it. Whoever types only that does not want to start a node.
    if first in ("--version", "-version") or (words in (["-v"], ["-V"]) and program != "etcd"):
        return "version", ["--all", *words[1:]]
    at = _find_command(words)
    if at is not None:
        flags_before = [] if words[at] == "help" else words[:at]
        return words[at], flags_before + words[at + 1 :]
    starts_like_client = first in by_spelling(GLOBAL) and not _is_serve_flag(first)
    if starts_like_client or program in ("etcdctl", "etcdutl"):
        return ("help" if words[-1] in HELP_FLAGS else ""), []
    return "serve", words


def find_subcommand(name: str, words: list[str]) -> int | None:
    """Returns the index of the first positional argument of command `name`, or None."""
    return _first_positional(words, _flags_of(name))


def full_name(word: str, names: Collection[str], group: str = "") -> str:
    """Returns the name that equals `word`, or the only name that starts with it.

    `names` are the commands, or the subcommands of a `group` such as "lease".
    """
    if word in names:
        return word
    matches = [name for name in names if name.startswith(word)]
    if len(matches) == 1:
        return matches[0]
    from kvnode.cli.command_suggestions import unknown_command

    raise unknown_command(word, names, group)


def _find_command(words: list[str]) -> int | None:
    """Returns the index of the command after the leading flags, or None if there is none."""
    # This needs no further imports, and also finds an abbreviated or misspelled command.
    if (at := _first_positional(words, known_only=True)) is not None:
        return at
    starts_like_serve = _is_serve_flag(words[0].partition("=")[0])
    best_guess = None
    for at, (previous, word) in enumerate(pairwise(words), 1):
        if word not in COMMANDS or _is_serve_flag(previous):
            continue
        if _first_positional(words, _flags_of(word), known_only=True) == at:
            return at
        # In `--name=a --typo backup`, the word is more likely the value of a misspelled flag.
        may_be_value = starts_like_serve and previous.startswith("-") and "=" not in previous
        if best_guess is None and not may_be_value:
            best_guess = at
    return best_guess


def _is_serve_flag(word: str) -> bool:
    from kvnode.config.loader import is_flag

    return word.startswith("-") and is_flag(word.lstrip("-"))


def _flags_of(name: str) -> list[Flag]:
    """Returns the flags of a command, or of all its subcommands."""
    return [flag for command in load_family(name).values() for flag in command.flags]


def _first_positional(
    words: list[str], flags: Iterable[Flag] = (), known_only: bool = False
) -> int | None:
    """Returns the index of the first positional argument, or None if there is none. With
    `known_only`, also returns None if a flag that is not in `flags` or GLOBAL precedes it."""
    known = by_spelling((*flags, *GLOBAL))
    at = 0
    while at < len(words) and words[at].startswith("-"):
        word = words[at]
        flag = known.get(word)
        # As in --user=ann or -wjson.
        has_attached_value = (
            word.partition("=")[0] in known or word.removeprefix("-w") in known["-w"].choices
        )
        if known_only and flag is None and not has_attached_value:
            return None
        takes_next_word = flag is not None and flag.metavar
        at += 2 if takes_next_word else 1
    return at if at < len(words) else None
