"""The `kvnode` program: finds the requested command, runs it, and reports errors.

It imports only that command's module, so that `kvnode get` starts fast.

Without a command it runs `serve`, as `etcd` does: `kvnode --data-dir x`. Links to it can therefore
replace etcd, etcdctl and etcdutl.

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
from itertools import pairwise

from kvnode.base.errors import ArgumentError, KvnodeError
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
from kvnode.cli.flags import Command, Flag, by_spelling, columns, is_own
from kvnode.cli.printing import discard_output, report
from kvnode.cli.session import GLOBAL

COMMANDS = {
    "get": ("Key-value", "kv", "get", "Gets the key or a range of keys"),
    "put": ("Key-value", "kv", "put", "Puts the given key into the store"),
    "del": ("Key-value", "kv", "delete", "Removes the key or a range of keys"),
    "txn": ("Key-value", "txn", "txn", "Processes all the requests in one transaction"),
    "watch": ("Key-value", "watch", "watch", "Prints changes of keys or prefixes as they happen"),
    "compaction": ("Key-value", "kv", "compaction", "Compacts the event history"),
    "du": ("Key-value", "pipeline", "du", "Shows which folders and keys fill the store"),
    "ui": ("Key-value", "ui", "ui", "Shows keys, their history and the cluster in a browser"),
    "lease": ("Key-value", "lease", "lease", "Grants, revokes, lists and renews leases"),
    "validate": ("Pipelines", "pipeline", "validate", "Checks files without a server"),
    "diff": ("Pipelines", "pipeline", "diff", "Compares files or another store with a prefix"),
    "import": ("Pipelines", "pipeline", "import_command", "Publishes that difference atomically"),
    "history": ("Pipelines", "pipeline", "history", "Lists who changed a prefix, when and why"),
    "blame": ("Pipelines", "pipeline", "blame", "Shows each key's last change and its author"),
    "revert": ("Pipelines", "pipeline", "revert", "Undoes the changes of a revision"),
    "rollback": ("Pipelines", "pipeline", "rollback", "Returns a prefix to a revision or a time"),
    "export": ("Pipelines", "pipeline", "export", "Writes a prefix as JSONL, YAML, JSON or files"),
    "render": ("Programs", "sidecar", "render",
               "Keeps a file current from a template and a prefix"),
    "exec": ("Programs", "sidecar", "exec_command", "Runs a program with keys as its environment"),
    "register": ("Programs", "sidecar", "register", "Announces a service while its check passes"),
    "lock": ("Concurrency", "lock", "lock", "Acquires a named lock"),
    "elect": ("Concurrency", "lock", "elect", "Observes and participates in leader election"),
    "member": ("Cluster", "member", "member", "Lists, adds, removes, promotes, updates members"),
    "endpoint": ("Cluster", "endpoint", "endpoint", "Shows each endpoint's status, health or hash"),
    "status": ("Cluster", "endpoint", "overview", "Prints each member's role, size and history"),
    "alarm": ("Cluster", "alarm", "alarm", "Lists and disarms alarms"),
    "defrag": ("Cluster", "maintenance", "defrag", "Defragments the storage of the members"),
    "upgrade": ("Cluster", "upgrade", "upgrade", "Shows the members' versions, finishes upgrades"),
    "downgrade": ("Cluster", "alarm", "downgrade", "Validates, starts and cancels a downgrade"),
    "move-leader": ("Cluster", "member", "move_leader", "Transfers leadership to another member"),
    "snapshot": ("Cluster", "snapshot", "snapshot", "Saves, inspects and restores etcd snapshots"),
    "backup": ("Cluster", "backup", "backup", "Takes, checks and restores backups on disk or S3"),
    "auth": ("Authentication", "auth", "auth", "Enables or disables authentication"),
    "role": ("Authentication", "auth", "role", "Manages roles and their permissions"),
    "user": ("Authentication", "auth", "user", "Manages users and their roles"),
    "session": ("Authentication", "auth", "session", "Ends the sessions of native clients"),
    "serve": ("Node", "node", "serve_command", "Runs a node in the foreground"),
    "dev": ("Node", "node", "dev", "Runs a cluster on loopback in one terminal"),
    "config": ("Node", "node", "config", "Shows the flags that `serve` would run with"),
    "verify": ("Node", "maintenance", "verify", "Checks a data directory offline"),
    "wal": ("Node", "maintenance", "wal", "Reads and checks the log of a stopped node"),
    "recover": ("Node", "recover", "recover", "Recovers a cluster that has lost its quorum"),
    "migrate": ("Node", "snapshot", "migrate", "Converts an etcd data directory"),
    "zmq-key": ("Node", "node", "zmq_key", "Creates or shows a key for the native port"),
    "bench": ("Utility", "bench", "bench", "Generates load, and compares clusters"),
    "check": ("Utility", "check", "check", "Measures the performance and the memory of a cluster"),
    "conformance": ("Utility", "conformance", "conformance", "Tests a ZeroMQ client library"),
    "make-mirror": ("Utility", "mirror", "make_mirror", "Mirrors keys to another cluster"),
    "context": ("Utility", "context", "context", "Saves endpoints and certificates under a name"),
    "completion": ("Utility", "completion", "completion", "Prints a shell completion script"),
    "options": ("Utility", "completion", "options", "Lists the flags of all client commands"),
    "version": ("Utility", "node", "version", "Prints the version of kvnode"),
}
"""name: (heading in the help, module, attribute that `load` returns, summary)"""

_ABOUT = """kvnode: a replicated key-value store for the configuration of other systems.

  kvnode                            run a node on this machine; all flags: kvnode serve --help
  kvnode put greeting hello         write a key
  kvnode get --prefix ""            read all keys

Client flags can also be set in the environment: KVNODE_ENDPOINTS, or etcdctl's ETCDCTL_ENDPOINTS.
"""
_HELP = frozenset({"-h", "-help", "--help", "help"})
_OTHER_WORDS = {
    "set": "put", "ls": "get list", "list": "get", "create": "add grant", "log": "history",
    "health": "endpoint", "restore": "snapshot backup", "start": "serve", "undo": "revert",
    **dict.fromkeys(("rm", "remove", "delete"), "del delete remove revoke")}
"""What other programs call a command, and the commands that may be meant."""
_WRITERS = {"put", "del", "txn", "compaction", "lease", "member", "alarm", "user", "role", "auth"}
_IN_FLIGHT = "a change that was already sent may still be made: check before you repeat it"


def load(name: str) -> Command | dict[str, Command]:
    """Imports a command, or its subcommands by name. The subcommand named "" is the default."""
    _, module, attribute, _ = COMMANDS[name]
    return getattr(__import__(f"kvnode.cli.{module}", fromlist=[attribute]), attribute)


def run(arguments: Sequence[str]) -> int:
    """Runs a command line and returns the exit status. A user's mistake prints no traceback."""
    name, words = split(list(arguments))
    try:
        name = name if name in _HELP else _pick(name, COMMANDS, "kvnode")
        try:
            status = _run(name, words)
        except ImportError as error:
            from kvnode.base.extras import explain_import_error

            explain_import_error(error)
            raise
        except (UsageFault, ArgumentError) as error:
            if name in _HELP or not is_own(name):
                raise
            return _fail(str(error), getattr(error, "hint", ""), EXIT_ARGS)
        sys.stdout.flush()
        return status
    except Fault as error:
        status = _fail(str(error), error.hint, error.status)
    except KeyboardInterrupt:
        status = _fail("interrupted", _IN_FLIGHT if name in _WRITERS else "", EXIT_INTERRUPTED)
    except BrokenPipeError:
        discard_output()        # the reader has closed the pipe
        status = EXIT_IO
    except OSError as error:
        what = f"{error.filename}: {error.strerror}" if error.filename else str(error)
        status = _fail(what, "", EXIT_IO)
    except KvnodeError as error:
        status = _fail(str(error), hint_for(error), status_for(error))
    except Exception as error:
        if isinstance(error, UnicodeError) and re.search("[\udc80-\udcff]", "".join(words)):
            status = _fail("an argument is not valid UTF-8",
                           "only keys, values and paths may have other bytes", EXIT_ARGS)
        elif name == "diff":
            sys.excepthook(*sys.exc_info())     # Python would exit with 1
            return EXIT_DIFF_FAILED
        else:
            raise
    return EXIT_DIFF_FAILED if name == "diff" and status != EXIT_ARGS else status


def _run(name: str, words: list[str]) -> int:
    if name in _HELP:
        if not words:
            sys.stdout.write(_overview())
            return 0
        name, words = _pick(words[0], COMMANDS, "kvnode"), [*words[1:], "--help"]
    found = load(name)
    if isinstance(found, Command):
        return found(name, words)
    at = _command_at(words, _flags_of(name))
    if "" in found and (at is None or words[at] not in found.keys() - {""}):
        return found[""](name, words)
    if at is None:
        if words and _HELP.isdisjoint(words) and is_own(name):      # as in `upgrade --finish`
            raise Fault(f"`kvnode {name}` needs a command: {' or '.join(found)}", EXIT_ARGS)
        about = columns({word: command.summary for word, command in found.items()})
        sys.stdout.write(f"{COMMANDS[name][3]}\n\nUsage: kvnode {name} COMMAND\n\n{about}")
        return 0
    word = _pick(words.pop(at), found, f"kvnode {name}")
    return found[word](f"{name} {word}", words)


def split(words: list[str]) -> tuple[str, list[str]]:
    """Returns the command's name and all other arguments. The command is `serve` if there are no
    arguments, or only flags and their values."""
    first = words[0].partition("=")[0] if words else ""
    if first in _HELP or (not first.startswith("-") and words):
        return words[0], words[1:]
    if first in ("--version", "-version"):
        return "version", ["--all", *words[1:]]
    at = _command_at(words, known_only=True)
    if at is None:
        at = _command_after_own_flags(words)
    return ("serve", words) if at is None else (words[at], words[:at] + words[at + 1 :])


def _command_after_own_flags(words: list[str]) -> int | None:
    """Returns the index of the command in `--data-dir DIR snapshot restore` or `--prefix get a`.
    Returns None if there is none, as in `--name backup`."""
    from kvnode.base.config_loading import is_flag

    def is_for_node(word: str) -> bool:
        return word.startswith("-") and is_flag(word.lstrip("-"))

    named = [at for at, (before, word) in enumerate(pairwise(words), 1)
             if word in COMMANDS and not is_for_node(before)]
    for at in named:
        if _command_at(words, _flags_of(words[at]), known_only=True) == at:
            return at
    # A flag is unknown, as in `--endpoint HOST get a`. After a node's flag, it may have a value.
    if named and is_for_node(words[0].partition("=")[0]):
        named = [at for at in named if not re.fullmatch("-[^=]*", words[at - 1])]
    return named[0] if named else None


def _flags_of(name: str) -> list[Flag]:
    """Returns the flags of a command, or of all its subcommands."""
    found = load(name)
    commands = [found] if isinstance(found, Command) else found.values()
    return [flag for command in commands for flag in command.flags]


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
        attached = word.partition("=")[0] in known or word.removeprefix("-w") in known["-w"].choices
        if known_only and flag is None and not attached:
            return None
        at += 2 if flag is not None and flag.metavar else 1
    return at if at < len(words) else None


def _pick(word: str, names: Collection[str], where: str) -> str:
    """Returns the name that equals `word`, or the only name that starts with it."""
    found = [name for name in names if name.startswith(word)]
    if word in found or len(found) == 1:
        return word if word in found else found[0]
    from kvnode.base.suggestions import suggest

    found = found or [name for name in _OTHER_WORDS.get(word, "").split() if name in names]
    meant = f"; did you mean {' or '.join(found)}?" if found and word else suggest(word, names)
    raise UsageFault(f'unknown command "{word}" for "{where}"{meant}',
                     hint=f"see `{where} --help`")


def _overview() -> str:
    text = f"{_ABOUT}\nUsage: kvnode COMMAND [FLAGS] [ARGUMENTS]\n"
    for group in dict.fromkeys(entry[0] for entry in COMMANDS.values()):
        text += f"\n{group}:\n"
        text += columns({name: entry[3] for name, entry in COMMANDS.items() if entry[0] == group})
    return text


def _fail(what: str, hint: str, status: int) -> int:
    report(f"Error: {what}", hint)
    return status


def main() -> None:
    """Runs the console script."""
    # A closed standard stream becomes /dev/null, so that no data file gets its number.
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, mode))  # noqa: SIM115
    # When it is called etcdctl or etcdutl, an empty command line must not start a server.
    is_tool = os.path.basename(sys.argv[0]) in ("etcdctl", "etcdutl")
    status = run(sys.argv[1:] or (["help"] if is_tool else []))
    if "kvnode.server" in sys.modules:
        sys.exit(status)
    # Everything is closed. Shutting down the interpreter would take a sixth of a `kvnode get`.
    with suppress(OSError):
        sys.stdout.flush()
        sys.stderr.flush()
    os._exit(status)
