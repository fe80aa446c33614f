"""Commands for nodes on this machine: `serve`, `dev`, `config show`, `zmq-key` and `version`."""

import os
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from kvnode import __version__
from kvnode.base.errors import ConfigError
from kvnode.base.versions import API_VERSION, ETCD_VERSION
from kvnode.cli.fault import EXIT_ARGS, EXIT_FEATURE, Fault
from kvnode.cli.flags import (
    HELP_FLAGS,
    Args,
    Command,
    Flag,
    command,
    number,
    output_path,
    positional,
    switch,
)
from kvnode.cli.global_flags import client_command
from kvnode.cli.output.stdio import report, write_line

if TYPE_CHECKING:
    from kvnode.config.loader import LoadedConfig


class NodeCommand(Command):
    """A command that accepts a node's flags, and leaves parsing them to `config/loader`."""

    def parse(self, name: str, argv: Iterable[str]) -> Args:
        argv = list(argv)
        return Args(help=any(word in (*HELP_FLAGS, "-help") for word in argv), positional=argv)


class ServeCommand(NodeCommand):
    """`serve`, whose help lists a node's flags."""

    def flag_sections(self) -> dict[str, list[Flag]]:
        from kvnode.config.loader import flags_help

        return {
            heading: [Flag(name, text, metavar=metavar) for name, metavar, text in rows]
            for heading, rows in flags_help().items()
        }


def serve(args: Args) -> int:
    """Runs a node in the foreground, until SIGTERM or Ctrl-C.

    # Run a node for this machine, on port 2379
    kvnode serve

    # Serve other machines too, on a network that you trust
    kvnode serve --data-dir /var/lib/kvnode \\
        --listen-client-urls http://10.0.0.1:2379 \\
        --advertise-client-urls http://10.0.0.1:2379

    # Keep a week of history; by default it grows without a limit
    kvnode serve --auto-compaction-retention 168h

    # Read the settings from a file
    kvnode serve --config-file kvnode.yaml

    The flags are etcd's. Each has a variable, such as KVNODE_DATA_DIR for --data-dir. To try a
    cluster on one machine, run `kvnode dev`.

    Settings are taken from flags first, then from KVNODE_* variables, then from --config-file.
    Without a config file, ETCD_* variables take its place.
    """
    loaded = _load(args.positional)
    from kvnode.server.bootstrap.data_directory import WAITING_FOLDER
    from kvnode.server.supervisor.supervisor import run

    if os.path.exists(os.path.join(loaded.config.data_dir, WAITING_FOLDER)):
        from kvnode.live_migration.waiting_node import wait_for_cutover

        return run(loaded.config, loaded.warnings, wait_for_cutover)
    return int(run(loaded.config, loaded.warnings))


def show(args: Args) -> None:
    """Prints the settings that `kvnode serve` would start with.

    # See which flag, variable or file sets each value
    kvnode config show --origin

    # Check a file before you restart a node with it
    kvnode config show --config-file kvnode.yaml

    It accepts the flags of `serve`, and -w json. It asks no running node. To see the keys in the
    store, use `kvnode get` or `kvnode export`.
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


serve_command = ServeCommand(serve)
config = {"show": NodeCommand(show, "[--origin]")}


class _ShowArguments(NamedTuple):
    origin: bool
    as_json: bool
    serve_flags: list[str]


def _split(arguments: list[str]) -> _ShowArguments:
    """Separates --origin and -w from the flags of `serve`, whose loader does not know them."""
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
    return _ShowArguments(origin, as_json, rest)


def _load(arguments: list[str]) -> LoadedConfig:
    from kvnode.base.files.folders import is_missing_or_empty
    from kvnode.base.system.cgroup import memory_limit_bytes
    from kvnode.config.loader import load_config

    try:
        loaded = load_config(arguments, os.environ, memory_limit_bytes())
        if is_missing_or_empty(loaded.config.data_dir):
            loaded.config.cluster_members()  # Raises before `serve` has created any file.
        return loaded
    except ConfigError as error:
        raise Fault(
            str(error),
            hint="`kvnode serve --help` lists all flags; "
            "`kvnode config show --origin` shows where values come from",
        ) from None


@command(
    "[-- SERVE-FLAGS]",
    number(
        "nodes",
        "Number of members, 1 to 7  [3, or that of the existing cluster]",
        default=None,
        least=1,
        most=7,
    ),
    output_path(
        "data-dir",
        "Directory for the members' data",
        default="dev.kvnode",
        metavar="DIR",
    ),
    number(
        "base-port",
        "Client port of the first member; peers +1, native +3, the next member "
        "+10  [2379, raised in steps of 100 if in use]",
        default=None,
        least=1,
        most=65535,
    ),
)
def dev(args: Args) -> int:
    """Runs a cluster on this machine until Ctrl-C, for trying things out.

    # Start three members
    kvnode dev

    # Start five, and pass a flag of `serve` to each
    kvnode dev --nodes 5 -- --log-level=debug

    Each member is a separate node. A member that exits is not restarted; the command to restart it
    is printed instead. If you run that command, you must also stop that member yourself. Running
    again with the same directory resumes the same cluster and data. KVNODE_* and ETCD_* variables
    are ignored.
    """
    if args.positional and args.dash != 0:
        raise Fault(
            f"unexpected argument {args.positional[0]}",
            EXIT_ARGS,
            "use --nodes N for the size; the flags of `serve` come after --",
        )
    if not __debug__:
        raise Fault("assertions protect your data: do not run python with -O")
    from kvnode.server.dev import run

    return run(Path(args.data_dir), args.nodes, args.base_port, args.positional)


@command("FILE")
def zmq_key(args: Args) -> None:
    """Creates or shows a key that encrypts the native (ZeroMQ) port.

    # Create a node's secret key, and save its public key
    kvnode zmq-key server.curve > server.curve.pub

    FILE holds the secret key, and is created if it does not exist. Only the public key is printed.

    Give a node its secret key with --zmq-key-file, and its clients' public keys with
    --zmq-allowed-keys-file. Give a client its secret key with --curve-key, and the node's public
    key with --curve-server-key.
    """
    (file,) = positional(args, 1, "one file is needed")
    import zmq

    from kvnode.base.connections.curve_keys import read_key
    from kvnode.base.files.folders import parse_output_path
    from kvnode.base.files.safe_paths import open_file

    parse_output_path(file)
    if not os.path.exists(file):
        with open(file, "xb", opener=lambda path, flags: open_file(path, flags, 0o600)) as out:
            out.write(zmq.curve_keypair()[1] + b"\n")
    write_line(zmq.curve_public(read_key(file).encode()))


@client_command("", switch("all", "Print all details, like `kvnode --version`"))
def version(args: Args) -> None:
    """Prints the version of kvnode and of the etcd API that it implements.

    # Print the details for a bug report
    kvnode version --all
    """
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
