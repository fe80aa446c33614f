"""The `kvnode` program: finds the requested command, runs it, and reports errors.

It imports only that command's module, so that `kvnode get` starts fast.

With flags but no command it runs `serve`, as `etcd` does: `kvnode --data-dir x`. Links to it can
therefore replace etcd, etcdctl and etcdutl. Under the last two names, flags alone start no node.

Commands that etcdctl also has use its names, flags, output and exit statuses. Only data goes to
standard output. Errors go to standard error, with the cause and the next step.

    0 done   1 refused or no response   2 a lease request failed   3 bad txn or watch input
    4 unsupported value of a flag   5 interrupted   6 input or output failed   128 wrong arguments

Commands that write add 7 (outcome unknown), 8 (partly written) and 9 (written, response lost).
Our own commands exit with 128 for every wrong flag or argument. For `diff`, 1 means different as in
diff(1), so all its other errors are 2.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress

from kvnode.base.errors import ArgumentError, KvnodeError
from kvnode.base.system.utf8_mode import use_utf8
from kvnode.cli.catalog import COMMANDS, load, load_family
from kvnode.cli.fault import (
    EXIT_ARGS,
    EXIT_DIFF_FAILED,
    EXIT_INTERRUPTED,
    EXIT_IO,
    Fault,
    UsageFault,
    hint_for,
    status_for,
)
from kvnode.cli.flags import HELP_FLAGS, Command, Flag, HelpRequest, by_spelling, is_own
from kvnode.cli.global_flags import GLOBAL
from kvnode.cli.output.stdio import discard_output, report

_HELP_COMMANDS = ("help", *HELP_FLAGS, "-help")
_WRITERS = {"put", "del", "txn", "compaction", "lease", "member", "alarm", "user", "role", "auth"}
_IN_FLIGHT = "a change that was already sent may still be made: check before you repeat it"


def run(arguments: Sequence[str], program: str = "kvnode") -> int:
    """Runs a command line and returns the exit status. A user's mistake prints no traceback.

    `program` is the name by which it was called, such as "etcdctl" for a link.
    """
    name, words = split(list(arguments), program)
    try:
        if not name:
            raise UsageFault("no command was recognized", hint="see `kvnode --help`")
        if name in _HELP_COMMANDS:
            status = _help(words)
        else:
            name = _pick(name, COMMANDS)
            status = _run(name, words)
        sys.stdout.flush()
        return status
    except Fault as error:
        status = _fail(str(error), error.hint, error.status)
    except KeyboardInterrupt:
        status = _fail("interrupted", _IN_FLIGHT if name in _WRITERS else "", EXIT_INTERRUPTED)
    except BrokenPipeError:
        discard_output()  # the reader has closed the pipe
        status = EXIT_IO
    except OSError as error:
        what = f"{error.filename}: {error.strerror}" if error.filename else str(error)
        status = _fail(what, "", EXIT_IO)
    except KvnodeError as error:
        status = _fail(str(error), hint_for(error), status_for(error))
    except Exception as error:
        if isinstance(error, UnicodeError) and re.search("[\udc80-\udcff]", "".join(words)):
            status = _fail(
                "an argument is not valid UTF-8",
                "only keys, values and paths may have other bytes",
                EXIT_ARGS,
            )
        elif name == "diff":
            sys.excepthook(*sys.exc_info())  # Python would exit with 1, which means "different"
            return EXIT_DIFF_FAILED
        else:
            raise
    return EXIT_DIFF_FAILED if name == "diff" and status != EXIT_ARGS else status


def _help(words: list[str]) -> int:
    """Runs `kvnode help`, `kvnode help --all` or `kvnode help COMMAND`."""
    from kvnode.cli.help import all_commands, overview

    if not words or words[0] in _HELP_COMMANDS:
        sys.stdout.write(overview())
    elif words == ["--all"]:
        sys.stdout.write(all_commands())
    else:
        return _run(_pick(words[0], COMMANDS), ["--help", *words[1:]])
    return 0


def _run(name: str, words: list[str]) -> int:
    """Runs a command, or prints its help. Returns the exit status."""
    try:
        return _dispatch(name, words)
    except HelpRequest as request:
        from kvnode.cli.help import command_help

        sys.stdout.write(command_help(request.command_name))
        return 0
    except ImportError as error:
        from kvnode.base.extras import explain_import_error

        explain_import_error(error)
        raise
    except (UsageFault, ArgumentError) as error:
        if not is_own(name):
            raise
        return _fail(str(error), getattr(error, "hint", ""), EXIT_ARGS)


def _dispatch(name: str, words: list[str]) -> int:
    """Calls the command, or the subcommand that `words` name."""
    command_or_group = load(name)
    if isinstance(command_or_group, Command):
        return command_or_group(name, words)
    at = _command_at(words, _flags_of(name))
    default = command_or_group.get("")
    names_subcommand = at is not None and words[at] != "" and words[at] in command_or_group
    if default and not names_subcommand:
        return default(name, words)
    if at is None:
        wants_help = not words or any(word in _HELP_COMMANDS for word in words)
        if is_own(name) and not wants_help:  # as in `upgrade --finish`
            raise Fault(
                f"`kvnode {name}` needs a command: {' or '.join(command_or_group)}", EXIT_ARGS
            )
        raise HelpRequest(name)
    word = _pick(words.pop(at), command_or_group, name)
    return command_or_group[word](f"{name} {word}", words)


def split(words: list[str], program: str = "kvnode") -> tuple[str, list[str]]:
    """Returns the command's name, or "" if it is missing, and all other arguments.

    The command is `serve` if there are only a node's flags and their values.
    """
    if not words:
        # etcd's service files start `etcd` without arguments.
        return ("serve" if program == "etcd" else "help"), []
    first = words[0].partition("=")[0]
    if first in _HELP_COMMANDS or not first.startswith("-"):
        return words[0], words[1:]
    # etcd accepts -v, and ignores it. Whoever types only that does not want to start a node.
    if first in ("--version", "-version") or (words in (["-v"], ["-V"]) and program != "etcd"):
        return "version", ["--all", *words[1:]]
    at = _command_at(words, known_only=True)
    if at is None:
        at = _command_after_own_flags(words)
    if at is not None:
        flags_before = [] if words[at] == "help" else words[:at]
        return words[at], flags_before + words[at + 1 :]
    starts_like_client = first in by_spelling(GLOBAL) and not _is_serve_flag(first)
    if starts_like_client or program in ("etcdctl", "etcdutl"):
        return ("help" if words[-1] in HELP_FLAGS else ""), []
    return "serve", words


def _command_after_own_flags(words: list[str]) -> int | None:
    """Returns the index of the command in `--data-dir DIR snapshot restore` or `--prefix get a`.
    Returns None if there is none, as in `--name backup`."""
    # A word after a flag of `serve` is that flag's value, even if it is also a command's name.
    candidates = [
        at
        for at in range(1, len(words))
        if words[at] in COMMANDS and not _is_serve_flag(words[at - 1])
    ]

    # The usual case: the command knows all the flags before it.
    for at in candidates:
        if _command_at(words, _flags_of(words[at]), known_only=True) == at:
            return at

    # A flag is misspelled, as in `--endpoint HOST get a`. Choose the command that should say so.
    starts_like_serve = _is_serve_flag(words[0].partition("=")[0])
    for at in candidates:
        may_be_value = words[at - 1].startswith("-") and "=" not in words[at - 1]
        if starts_like_serve and may_be_value:  # as in `--name=a --typo backup`
            continue
        return at
    return None


def _is_serve_flag(word: str) -> bool:
    from kvnode.config.loader import is_flag

    return word.startswith("-") and is_flag(word.lstrip("-"))


def _flags_of(name: str) -> list[Flag]:
    """Returns the flags of a command, or of all its subcommands."""
    return [flag for command in load_family(name).values() for flag in command.flags]


def _command_at(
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


def _pick(word: str, names: Collection[str], group: str = "") -> str:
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


def _fail(what: str, hint: str, status: int) -> int:
    report(f"Error: {what}", hint, is_error=True)
    return status


def main() -> None:
    """Runs the console script."""
    use_utf8()
    # A closed standard stream becomes /dev/null, so that no data file gets its number.
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, mode))  # noqa: SIM115
    status = run(sys.argv[1:], program=os.path.basename(sys.argv[0]))
    if "kvnode.server" in sys.modules:
        sys.exit(status)
    # Everything is closed. Shutting down the interpreter would take a sixth of a `kvnode get`.
    with suppress(OSError):
        sys.stdout.flush()
        sys.stderr.flush()
    os._exit(status)
