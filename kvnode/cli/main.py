"""The `kvnode` program: runs the command that `command_lookup` finds, and reports errors.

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

A command that SIGINT has cut short prints its error, and then dies of that signal.
"""

import os
import re
import sys
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from typing import NamedTuple

from kvnode.base.errors import ArgumentError, KvnodeError, command_line_text
from kvnode.base.system.interrupts import die_of_sigint, is_from_sigint
from kvnode.base.system.utf8_mode import use_utf8
from kvnode.cli.catalog import COMMANDS, load
from kvnode.cli.command_lookup import HELP_COMMANDS, find_subcommand, full_name, split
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
from kvnode.cli.flags import Command, HelpRequest, is_own
from kvnode.cli.output.stdio import discard_output, report
from kvnode.cli.secrets import hide_secret_arguments, withholding_credentials

_WRITERS = {"put", "del", "txn", "compaction", "lease", "member", "alarm", "user", "role", "auth"}
_PASS_CREDENTIALS = {"lock", "watch"}  # to their commands, which often are etcdctl or kvnode
_IN_FLIGHT = "a change that was already sent may still be made: check before you repeat it"


class _Ending(NamedTuple):
    status: int
    by_sigint: bool


def run(arguments: Sequence[str], program: str = "kvnode") -> int:
    """Runs a command line in the caller's process, and returns the exit status.

    A user's mistake prints no traceback. `program` is the name by which it was called, such as
    "etcdctl" for a link.
    """
    return _run_to_end(arguments, program).status


def _run_to_end(arguments: Sequence[str], program: str) -> _Ending:
    name, words = split(list(arguments), program)
    try:
        if not name:
            raise UsageFault("no command was recognized", hint="see `kvnode --help`")
        if name in HELP_COMMANDS:
            status = _help(words)
        else:
            name = full_name(name, COMMANDS)
            status = _run(name, words)
        sys.stdout.flush()
    except (Exception, KeyboardInterrupt) as error:
        status = _report_error(error, name, words)
        if name == "diff" and status != EXIT_ARGS:
            status = EXIT_DIFF_FAILED
        return _Ending(status, is_from_sigint(error))
    return _Ending(status, by_sigint=False)


def _report_error(error: BaseException, name: str, words: list[str]) -> int:
    """Prints the error that has ended a command, and returns its status. A bug is raised again."""
    match error:
        case Fault():
            return _fail(str(error), error.hint, error.status)
        case KeyboardInterrupt():
            return _fail("interrupted", _IN_FLIGHT if name in _WRITERS else "", EXIT_INTERRUPTED)
        case BrokenPipeError():
            discard_output()  # the reader has closed the pipe
            return EXIT_IO
        case OSError():
            what = f"{error.filename}: {error.strerror}" if error.filename else str(error)
            return _fail(what, "", EXIT_IO)
        case KvnodeError():
            return _fail(command_line_text(error), hint_for(error), status_for(error))
        case UnicodeError() if re.search("[\udc80-\udcff]", "".join(words)):
            hint = "only keys, values and paths may have other bytes"
            return _fail("an argument is not valid UTF-8", hint, EXIT_ARGS)
    if name != "diff":
        raise error
    sys.excepthook(*sys.exc_info())  # Python would exit with 1, which means "different"
    return EXIT_DIFF_FAILED


def _help(words: list[str]) -> int:
    """Runs `kvnode help`, `kvnode help --all` or `kvnode help COMMAND`."""
    from kvnode.cli.help import all_commands, overview

    if not words or words[0] in HELP_COMMANDS:
        sys.stdout.write(overview())
    elif words == ["--all"]:
        sys.stdout.write(all_commands())
    else:
        return _run(full_name(words[0], COMMANDS), ["--help", *words[1:]])
    return 0


def _run(name: str, words: list[str]) -> int:
    """Runs a command, or prints its help. Returns the exit status."""
    try:
        with nullcontext() if name in _PASS_CREDENTIALS else withholding_credentials():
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
        return _fail(command_line_text(error), getattr(error, "hint", ""), EXIT_ARGS)


def _dispatch(name: str, words: list[str]) -> int:
    """Calls the command, or the subcommand that `words` name."""
    command_or_group = load(name)
    if isinstance(command_or_group, Command):
        return command_or_group(name, words)
    at = find_subcommand(name, words)
    default = command_or_group.get("")
    names_subcommand = at is not None and words[at] != "" and words[at] in command_or_group
    if default and not names_subcommand:
        return default(name, words)
    if at is None:
        wants_help = not words or any(word in HELP_COMMANDS for word in words)
        if is_own(name) and not wants_help:  # as in `upgrade --finish`
            raise Fault(
                f"`kvnode {name}` needs a command: {' or '.join(command_or_group)}", EXIT_ARGS
            )
        raise HelpRequest(name)
    word = full_name(words.pop(at), command_or_group, name)
    return command_or_group[word](f"{name} {word}", words)


def _fail(what: str, hint: str, status: int) -> int:
    # The readers of our output may be gone, because Ctrl-C ends all programs of a pipeline.
    try:
        sys.stdout.flush()
    except BrokenPipeError:
        discard_output()
    with suppress(BrokenPipeError):
        report(f"Error: {what}", hint, is_error=True)
    return status


def main() -> None:
    """Runs the console script."""
    use_utf8()
    hide_secret_arguments()
    # A closed standard stream becomes /dev/null, so that no data file gets its number.
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, mode))  # noqa: SIM115
    status, by_sigint = _run_to_end(sys.argv[1:], program=os.path.basename(sys.argv[0]))
    if "kvnode.server" in sys.modules and not by_sigint:
        sys.exit(status)
    # Everything is closed. Shutting down the interpreter would take a sixth of a `kvnode get`.
    with suppress(OSError):
        sys.stdout.flush()
        sys.stderr.flush()
    if by_sigint:
        die_of_sigint()
    os._exit(status)
