"""`kvnode top` and `kvnode limit`. docs/reference/top.md has their rules.

`top` shows which clients and keys cause a cluster's load, and `limit` slows such a client down. The
member that gets the request asks the others. One that does not answer causes only a warning.
"""

import json
import shutil
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, replace
from math import ceil

from kvnode.base.codes import Code, Kind
from kvnode.base.errors import RequestError, UnavailableError
from kvnode.base.text.log_text import log_text
from kvnode.base.wire import protos
from kvnode.cli.client_argument import CLIENT_USAGE, named_client
from kvnode.cli.fault import EXIT_ARGS, EXIT_FEATURE, Fault
from kvnode.cli.flags import Args, choice, number, seconds
from kvnode.cli.global_flags import client_command, connect, output
from kvnode.cli.keyboard import wait_for_key
from kvnode.cli.output.load_table import client_lines, key_lines, limit_line, problem_lines, wrapped
from kvnode.cli.output.stdio import report, write_line
from kvnode.client.client import Client
from kvnode.client.load import ClusterLoad, decode_load, fetch_load, grouped, lease_notes, ranked

REFRESH_SECONDS = 2.0
ROWS_DEFAULT = 20
_KEY_VIEWS = ("prefix", "key")
_KEY_COLUMNS = ("load", "reads", "writes", "bytes")
_COLUMNS = (*_KEY_COLUMNS, "errors", "work", "connections", "watches", "lag", "leases")
_CLEAR_SCREEN = "\x1b[H\x1b[J"


@client_command(
    "",
    choice("by", "What to group the rows by", ("client", "user", "address", *_KEY_VIEWS), "client"),
    choice("sort", "The column to sort by; load means any that stands out", _COLUMNS, "load"),
    number("limit", f"The number of rows  [{ROWS_DEFAULT}; all in JSON]", None, least=1),
    number("depth", "The number of folders in a prefix", 2, least=1, most=128),
)
def top(args: Args) -> None:
    """Shows which clients and keys load the cluster.

    # Find the client that stands out
    kvnode top

    # Find the folders with the largest responses
    kvnode top --by prefix --sort bytes

    The rates cover the last 5 to 10 seconds on all members. Prefixes and keys come from samples.
    On a terminal, the table is refreshed until you press q. With authentication, only root may run
    it.
    """
    wants_json = _wants_json(args)
    if args.by in _KEY_VIEWS and args.sort not in _KEY_COLUMNS:
        hint = f"use --sort {' or '.join(_KEY_COLUMNS)}"
        raise Fault(f"a {args.by} has no column {args.sort}", EXIT_ARGS, hint)
    with _connect(args) as client:
        load = fetch_load(client, args.depth)
        if wants_json:
            write_line(json.dumps(asdict(_arranged(load, args, args.limit))))
        elif sys.stdout.isatty():
            with suppress(KeyboardInterrupt):
                _show_live(client, load, args)
            return
        else:
            write_line("\n".join([*_table(load, args), *_wrapped(map(limit_line, load.limits))]))
    for line in problem_lines(load):
        report(line)


def _arranged(load: ClusterLoad, args: Args, rows: int | None) -> ClusterLoad:
    clients = grouped(load.clients, args.by) if args.by in ("user", "address") else load.clients
    key_column = args.sort if args.sort in _KEY_COLUMNS else "load"
    return replace(
        load,
        clients=ranked(clients, "watch_lag" if args.sort == "lag" else args.sort)[:rows],
        prefixes=ranked(load.prefixes, key_column)[:rows],
        keys=ranked(load.keys, key_column)[:rows],
    )


def _table(load: ClusterLoad, args: Args) -> list[str]:
    width = shutil.get_terminal_size().columns
    notes = _wrapped(lease_notes(load.clients))
    load = _arranged(load, args, args.limit or ROWS_DEFAULT)
    if args.by in _KEY_VIEWS:
        return key_lines(load.prefixes if args.by == "prefix" else load.keys, args.by, width)
    texts = ["user", "address", "name"] if args.by == "client" else [args.by]
    return client_lines(load.clients, texts, width) + notes


def _wrapped(notes: Iterable[str]) -> list[str]:
    return wrapped(notes, shutil.get_terminal_size().columns)


def _show_live(client: Client, load: ClusterLoad, args: Args) -> None:
    """Redraws the table until q. During an outage it keeps the last one, and says so."""
    measured_at = time.strftime("%X")
    outage: list[str] = []
    while True:
        title = f"The load per second at {measured_at}. Press q to quit."
        notes = _wrapped([*outage, *problem_lines(load), *map(limit_line, load.limits)])
        write_line(_CLEAR_SCREEN + "\n".join(_screenful([title, *notes, "", *_table(load, args)])))
        sys.stdout.flush()
        if wait_for_key(b"q", REFRESH_SECONDS):
            return
        try:
            load = fetch_load(client, args.depth)
        except UnavailableError as error:
            outage = [f"Warning: this table is out of date: {error}"]
        else:
            measured_at = time.strftime("%X")
            outage = []


def _screenful(lines: list[str]) -> Iterator[str]:
    """Yields the lines that fit, so that the first rows don't scroll away. Long lines wrap."""
    width, height_left = shutil.get_terminal_size()
    for line in lines:
        height_left -= ceil(len(line) / width) or 1
        if height_left > 0:
            yield line


@client_command(
    CLIENT_USAGE,
    number("rate", "Requests per second, on each gateway (required)", None, least=1, most=10**9),
    seconds("for", "How long the limit lasts", 3600.0),
)
def set_limit(args: Args) -> None:
    """Sets a rate limit for a user or an address, on all members.

    # Slow down one machine for an hour
    kvnode limit set address 10.0.3.7 --rate 10

    # Slow down all clients of a user together
    kvnode limit set user billing --rate 100 --for 15m

    Each 16 KiB of a request or a response counts as one more request. Keep-alives, revokes and
    open watches are not limited. But a lock that is renewed by writes, as in Kubernetes, can be
    lost. A member forgets its limits when it restarts. `kvnode top` shows where they are in force.
    """
    user, address = named_client(args)
    if args.rate is None:
        raise Fault("--rate is required", EXIT_ARGS, "for example, --rate 10")
    duration_ms = ceil(1000 * getattr(args, "for"))
    load = _change_limit(args, user=user, address=address, rate=args.rate, duration_ms=duration_ms)
    for rate_limit in load.limits:
        if (rate_limit.user, rate_limit.address) == (log_text(user.encode()), address):
            if not _wants_json(args):
                write_line(limit_line(rate_limit))
            if not any(map(rate_limit.applies_to, load.clients)):
                report("Warning: no recent client matches this limit", "`kvnode top` lists them")


@client_command(CLIENT_USAGE)
def lift(args: Args) -> None:
    """Removes the rate limit of a user or an address, on all members.

    # Let a machine run at full speed again
    kvnode limit lift address 10.0.3.7

    The requests that are waiting start at once. It prints the limits that remain.
    """
    user, address = named_client(args)
    load = _change_limit(args, user=user, address=address)
    if not _wants_json(args):
        answered = ", ".join(member.name for member in load.members if not member.problem)
        target = f"User {user}" if user else f"Address {address}"
        lifted = f"{target} has no limit on {answered or 'the gateways that answered'}."
        write_line("\n".join([lifted, *map(limit_line, load.limits)]))


limit = {"set": set_limit, "lift": lift}


def _change_limit(args: Args, **fields: str | int) -> ClusterLoad:
    """Sends a LimitRequest. Prints the warnings, and the response for -w json."""
    wants_json = _wants_json(args)
    with _connect(args) as client:
        load = decode_load(client.call(Kind.LOAD_LIMIT, protos.LimitRequest.encode(**fields)))
    if wants_json:
        write_line(json.dumps({name: asdict(load)[name] for name in ("limits", "members")}))
    for line in problem_lines(load):
        report(line, "repeat this command when that member answers")
    return load


def _wants_json(args: Args) -> bool:
    return output(args, unsupported=["fields", "protobuf"]).name == "json"


@contextmanager
def _connect(args: Args) -> Iterator[Client]:
    try:
        with connect(args) as client:
            yield client
    except RequestError as error:
        if error.code != Code.UNKNOWN_KIND:
            raise
        raise Fault(
            "this server can't report or limit its load",
            EXIT_FEATURE,
            "etcd lacks this feature: pass a kvnode member in --endpoints",
        ) from None
