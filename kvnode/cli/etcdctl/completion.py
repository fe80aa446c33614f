"""The `completion` and `options` commands.

shtab generates a static script from all commands and flags, so the shell does not have to start
kvnode to complete a word.
"""

import argparse

from kvnode.cli.catalog import COMMANDS, load
from kvnode.cli.fault import Fault
from kvnode.cli.flags import Args, Command, positional
from kvnode.cli.global_flags import GLOBAL, client_command
from kvnode.cli.help import describe
from kvnode.cli.output.stdio import write_line

SHELLS = ("bash", "zsh", "fish")


@client_command("SHELL")
def completion(args: Args) -> None:
    """Prints the completion script for bash, zsh or fish.

    # For bash; then add `source ~/.kvnode.bash` to ~/.bashrc
    kvnode completion bash > ~/.kvnode.bash

    # For zsh
    kvnode completion zsh > "${fpath[1]}/_kvnode"

    # For fish
    kvnode completion fish > ~/.config/fish/completions/kvnode.fish
    """
    (shell,) = positional(args, 1, f"one of {', '.join(SHELLS)} is needed")
    if shell not in SHELLS:
        raise Fault(
            f'invalid argument "{shell}" for "kvnode completion"',
            hint=f"one of {', '.join(SHELLS)}",
        )
    import shtab

    root = argparse.ArgumentParser("kvnode", add_help=False)
    commands = root.add_subparsers()
    for name, entry in COMMANDS.items():
        parser = commands.add_parser(name, help=_escape(entry.summary), add_help=False)
        _add(parser, load(name))
    write_line(shtab.complete(root, shell=shell))


def _add(parser: argparse.ArgumentParser, command: Command | dict[str, Command]) -> None:
    """Adds the flags of a command, or the subcommands of a group, to `parser`."""
    from shtab import FILE

    if isinstance(command, dict):
        add_parser = parser.add_subparsers().add_parser
        for name, sub in command.items():
            child = add_parser(name, help=_escape(sub.summary), add_help=False) if name else parser
            _add(child, sub)
        return
    for flag in (*command.flags, *command.shared):
        text = _escape(flag.help)
        if flag.metavar:
            action = parser.add_argument(*flag.spellings, help=text, choices=flag.choices or None)
        else:
            action = parser.add_argument(*flag.spellings, help=text, action="store_true")
        if flag.metavar == "FILE":
            action.complete = FILE  # type: ignore[attr-defined]  # shtab reads it


def _escape(text: str) -> str:
    """Escapes %, which argparse treats as a format character."""
    return text.replace("%", "%%")


@client_command()
def options(args: Args) -> None:
    """Lists the flags that all client commands accept.

    # See the flags for endpoints, TLS, logins and output formats
    kvnode options

    Each can also be set in the environment: --command-timeout as KVNODE_COMMAND_TIMEOUT, or as
    etcdctl's ETCDCTL_COMMAND_TIMEOUT.
    """
    write_line(describe(GLOBAL))
    write_line("\nEach also has a variable, such as KVNODE_ENDPOINTS or ETCDCTL_ENDPOINTS.")
