"""Commands for nodes on this machine: `serve`, `dev`, `config show`, `zmq-key` and `version`."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from kvnode import __version__
from kvnode.base.errors import ConfigError
from kvnode.base.versions import API_VERSION, ETCD_VERSION
from kvnode.cli.fault import EXIT_ARGS, EXIT_FEATURE, Fault
from kvnode.cli.flags import Args, Command, Flag, command, number, positional, switch
from kvnode.cli.printing import report, write_line
from kvnode.cli.session import client_command


class NodeCommand(Command):
    """A command that accepts a node's flags, and leaves parsing them to `base/config_loading`."""

    def parse(self, name: str, argv: Iterable[str]) -> Args:
        argv = list(argv)
        return Args(help=any(word in ("-h", "-help", "--help") for word in argv), positional=argv)

    def help(self, name: str) -> str:
        from kvnode.base.config_loading import flags_help

        return f"{super().help(name)}\n{flags_help()}\n"


def serve(args: Args) -> int:
    """Runs a node in the foreground, until SIGTERM or Ctrl-C.

    Settings are taken from flags first, then from KVNODE_* variables, then from --config-file.
    Without a config file, ETCD_* variables take its place.

    kvnode serve
    kvnode serve --name n1 --data-dir /var/lib/kvnode --listen-client-urls http://10.0.0.1:2379
    """
    loaded = _load(args.positional)
    from kvnode.server.supervisor import run

    return int(run(loaded.config, loaded.warnings))


def show(args: Args) -> None:
    """Prints each configuration value and, with --origin, where it came from.

    Accepts the flags of `serve`, and -w json.
    """
    origin, as_json, rest = _split(args.positional)
    loaded = _load(rest)
    for text in loaded.warnings:
        report(f"Warning: {text}")
    if as_json:
        import json

        out: dict[str, Any] = {
            name: {"value": value, "origin": loaded.origin[name]} if origin else value
            for name, value in loaded.shown().items()
        }
        write_line(json.dumps(out, indent=2))
        return
    for name, value, where in loaded.rows():
        write_line(f"{name} = {value}" + (f"    # {where}" if origin else ""))


serve_command = NodeCommand(serve)
config = {"show": NodeCommand(show, "[--origin]")}


def _split(arguments: list[str]) -> tuple[bool, bool, list[str]]:
    """Returns whether --origin and -w json are set, and the remaining arguments."""
    origin = as_json = False
    rest: list[str] = []
    words = iter(arguments)
    for word in words:
        name, _, value = word.partition("=")
        if name in ("--origin", "-origin"):
            origin = True
        elif name in ("-w", "--write-out"):
            value = value or next(words, "")
            if value not in ("json", "simple"):
                raise Fault("unsupported output format", EXIT_FEATURE, "use -w simple or -w json")
            as_json = value == "json"
        else:
            rest.append(word)
    return origin, as_json, rest


def _load(arguments: list[str]) -> Any:
    from kvnode.base.cgroup import memory_limit_bytes
    from kvnode.base.config_loading import load_config

    try:
        return load_config(arguments, os.environ, memory_limit_bytes())
    except ConfigError as error:
        raise Fault(str(error), hint="`kvnode serve --help` lists all flags; "
                    "`kvnode config show --origin` shows where values come from") from None


@command(
    "[-- SERVE-FLAGS]",
    number("nodes", "Number of members, 1 to 7  [3, or that of the existing cluster]", None, 1, 7),
    Flag("data-dir", "Directory for the members' data  [dev.kvnode]", "dev.kvnode", "DIR"),
    number("base-port", "Client port of the first member; peers +1, native +3, the next member "
           "+10  [2379, raised in steps of 100 if in use]", None, 1, 65535),
)
def dev(args: Args) -> int:
    """Runs a cluster on loopback until Ctrl-C.

    Each member is a separate node. A member that exits is not restarted; the command to restart it
    is printed instead. Running again with the same directory resumes the same cluster and data.
    KVNODE_* and ETCD_* variables are ignored.

    kvnode dev
    kvnode dev --nodes 5 -- --log-level=debug
    """
    if args.positional and args.dash != 0:
        raise Fault(f"unexpected argument {args.positional[0]}", EXIT_ARGS,
                    "use --nodes N for the size; the flags of `serve` come after --")
    if not __debug__:
        raise Fault("assertions protect your data: do not run python with -O")
    from kvnode.server.dev import run

    return run(Path(args.data_dir), args.nodes, args.base_port, args.positional)


@command("FILE")
def zmq_key(args: Args) -> None:
    """Prints the public key for the secret key in FILE. Creates FILE if it does not exist.

    Give a node its secret key with --zmq-key-file, and its clients' public keys with
    --zmq-allowed-keys-file. Give a client its secret key with --curve-key, and the node's public
    key with --curve-server-key.
    """
    (file,) = positional(args, 1, "one file is needed")
    import zmq

    from kvnode.base.curve_keys import read_key
    from kvnode.base.safe_paths import open_file

    if not os.path.exists(file):
        with open(file, "xb", opener=lambda path, flags: open_file(path, flags, 0o600)) as out:
            out.write(zmq.curve_keypair()[1] + b"\n")
    write_line(zmq.curve_public(read_key(file).encode()))


@client_command("", switch("all", "Print all details, like `kvnode --version`"))
def version(args: Args) -> None:
    """Prints the version of kvnode and of the etcd API that it implements."""
    if not args.all:
        # Scripts compare etcdctl's output with etcd's version numbers.
        called = os.path.basename(sys.argv[0])
        as_etcd = called in ("etcdctl", "etcdutl")
        own = f"{called} version: {ETCD_VERSION}" if as_etcd else f"kvnode version: {__version__}"
        write_line(f"{own}\nAPI version: {API_VERSION}")
        return
    import platform

    write_line(
        f"etcd Version: {ETCD_VERSION}\n"  # install scripts read the third word of the first line
        f"kvnode Version: {__version__}\n"
        f"API Version: {API_VERSION}\n"
        f"Python Version: {platform.python_version()}\n"
        f"OS/Arch: {platform.system().lower()}/{platform.machine()}"
    )
