"""The `get`, `put`, `del` and `compaction` commands, compatible with etcdctl.

The `..._body` functions encode a request from the arguments, for the lines of `txn`.
"""

import os
import sys
import time
from functools import partial
from typing import Any

from kvnode.cli import message_flag
from kvnode.cli.fault import EXIT_ARGS, EXIT_FEATURE, Fault, UsageFault
from kvnode.cli.flags import Args, Flag, number, parse_int64, positional, refuse_both, switch, when
from kvnode.cli.global_flags import (
    check_output_format,
    client_command,
    command_timeout,
    connect,
    output,
)
from kvnode.cli.output.stdio import report, write_line
from kvnode.cli.terminal_notes import note_if_folder, note_undo
from kvnode.client import messages
from kvnode.client.client import Client
from kvnode.client.results import RangeResult

_TOO_MANY = "too many arguments, only accept one argument when `--prefix` or `--from-key` is set"
_PUT_USAGE = "put command needs 1 argument and input from stdin or 2 arguments"
_STREAMED = frozenset({"key", "range_end", "limit", "revision", "serializable", "keys_only"})
CONSISTENCY = Flag(
    "consistency",
    "l (linearizable) asks a quorum, and is never stale; s (serializable) reads only this "
    "member's copy",
    default="l",
    metavar="WORD",
    choices=("l", "s"),
)


# --- get ------------------------------------------------------------------------------------------


@client_command(
    "KEY [RANGE_END]",
    CONSISTENCY,
    switch("count-only", "Get only the count"),
    switch("from-key", "Get keys greater than or equal to the given key"),
    switch("keys-only", "Get only the keys"),
    number("limit", "Maximum number of results"),
    number("max-create-rev", "Only keys that were created at or before this revision"),
    number("max-mod-rev", "Only keys that were last changed at or before this revision"),
    number("min-create-rev", "Only keys that were created at or after this revision"),
    number("min-mod-rev", "Only keys that were last changed at or after this revision"),
    Flag("order", "Order of results: ASCEND or DESCEND", choices=("ASCEND", "DESCEND")),
    switch("prefix", "Get all keys that start with KEY"),
    switch("print-value-only", "Print only the values (with -w simple)"),
    when("rev at", "Read at a revision, or at a time such as 2027-01-05T12:00Z or 2h (ago)"),
    Flag(
        "sort-by",
        "Sort by CREATE, KEY, MODIFY, VALUE or VERSION",
        choices=("CREATE", "KEY", "MODIFY", "VALUE", "VERSION"),
    ),
    switch("stream", "Read a large range in chunks"),
)
def get(args: Args) -> None:
    """Reads a key, or a range of keys.

    # Print a key and its value
    kvnode get greeting

    # Print only the value, for a script
    kvnode get greeting --print-value-only

    # List the first ten keys that start with /shop/
    kvnode get --prefix /shop/ --keys-only --limit 10

    # Read the value of two hours ago
    kvnode get greeting --at 2h

    A missing key prints nothing, and is not an error. With RANGE_END, it reads the keys from KEY up
    to, but not including, RANGE_END. `--prefix ""` reads all keys. `kvnode ls` lists a folder.
    """
    options = _range_options(args)
    out = output(args, unsupported=["table"])
    if args.print_value_only and out.name != "simple":
        raise Fault("print-value-only is only for `--write-out=simple`", EXIT_ARGS)
    with connect(args) as client:
        response = _stream(client, options) if args.stream else client.range(**options)
        if not response.count:
            note_if_folder(args, client, "get", options["key"], options["range_end"])
    if args.count_only:
        out.show(response, str(response.count))
    else:
        out.show(response, out.values if args.print_value_only else out.range)


def get_body(args: Args) -> bytes:
    """Encodes the RangeRequest for the arguments of `get`."""
    if not isinstance(args.rev, int):
        raise Fault("a transaction can't read at a time", EXIT_ARGS, "give --rev a revision")
    filters = args.min_mod_rev, args.max_mod_rev, args.min_create_rev, args.max_create_rev
    if args.count_only and any(filters):  # a server's count ignores them
        raise Fault("a transaction can't count with a filter", EXIT_ARGS, "use --keys-only")
    return messages.range_request(**_range_options(args))


def _stream(client: Client, options: dict[str, Any]) -> RangeResult:
    """Reads a range in chunks, and merges them into one response."""
    # These three values are the defaults. A False equals 0.
    changed = {name: value for name, value in options.items() if value not in (0, "NONE", "KEY")}
    if changed.keys() - _STREAMED:
        raise Fault("--stream does not support sorting, filters or --count-only", EXIT_ARGS)
    chunks = list(client.range_stream(**changed))
    chunks[-1].kvs = [kv for chunk in chunks for kv in chunk.kvs]
    return chunks[-1]


def _range_options(args: Args) -> dict[str, Any]:
    """Converts the arguments of `get` to those of `Client.range`. Errors: Fault."""
    if not args.positional:
        raise Fault(
            "get command needs one argument as key and an optional argument as range_end",
            EXIT_ARGS,
            'kvnode get KEY, or kvnode get --prefix "" for all keys',
        )
    refuse_both(args, "keys-only", "count-only")
    serializable = is_serializable(args.consistency)
    key, end = _range_of(args)
    hint = "`kvnode get KEY RANGE_END` reads a range, and not a list of keys"
    positional(args, 1, "too many arguments", hint, optional=1)
    order, target = _sort_options(args)
    for what, low, high in (
        ("Create", args.min_create_rev, args.max_create_rev),
        ("Mod", args.min_mod_rev, args.max_mod_rev),
    ):
        if 0 < high < low:
            raise Fault(f"getMin{what}Rev(={low}) > getMax{what}Rev(={high})", EXIT_FEATURE)
    return {
        "key": key,
        "range_end": end,
        "limit": args.limit,
        "revision": max(0, args.rev) if isinstance(args.rev, int) else args.rev,
        "sort_order": order,
        "sort_target": target,
        "serializable": serializable,
        "keys_only": args.keys_only,
        "count_only": args.count_only,
        "min_mod_revision": max(0, args.min_mod_rev),
        "max_mod_revision": max(0, args.max_mod_rev),
        "min_create_revision": max(0, args.min_create_rev),
        "max_create_revision": max(0, args.max_create_rev),
    }


def _sort_options(args: Args) -> tuple[str, str]:
    """Returns the sort order and the sort target. Errors: Fault."""
    order = args.order.upper() or "NONE"
    target = args.sort_by.upper() or "KEY"
    if order not in ("NONE", "ASCEND", "DESCEND"):
        raise Fault(f"bad sort order {args.order}", EXIT_FEATURE, "use ASCEND or DESCEND")
    if target not in messages.SORT_TARGETS:
        raise Fault(
            f"bad sort target {args.sort_by}",
            EXIT_FEATURE,
            "use CREATE, KEY, MODIFY, VALUE or VERSION",
        )
    if target == "KEY" and order == "ASCEND":
        order = "NONE"
    return order, target


def is_serializable(word: str) -> bool:
    """Parses the value of --consistency."""
    if word not in ("l", "s"):
        raise UsageFault(
            f'unknown consistency flag "{word}"',
            EXIT_FEATURE,
            "use l (linearizable) or s (serializable)",
        )
    return word == "s"


# --- put ------------------------------------------------------------------------------------------


@client_command(
    "KEY [VALUE]",
    switch("ignore-lease", "Keep the lease that the key has"),
    switch("ignore-value", "Keep the value, and change only the lease"),
    Flag(
        "lease",
        "Delete the key when this lease expires or is revoked; `kvnode lease grant` prints an ID",
        default="0",
    ),
    switch("prev-kv", "Also print the key with its previous value"),
    number("ttl", "Delete the key after this many seconds", default=None, least=1),
    message_flag.MESSAGE,
)
def put(args: Args) -> None:
    """Writes a key.

    # Create a key, or replace its value
    kvnode put greeting hello

    # Store a file, and say why
    kvnode put config/app.yaml -m "Raise the pool size" < app.yaml

    # Write a key that expires in five minutes
    kvnode put maintenance on --ttl 300

    # Write a value that starts with a dash
    kvnode put -- offset -1

    Without VALUE, it reads the value from standard input. --ttl gives the key a lease of its own.
    For keys that expire together, see `kvnode lease grant --help`.
    """
    from_stdin = len(args.positional) == 1 and not args.ignore_value
    options = _put_options(args, sys.stdin.buffer.read() if from_stdin else b"")
    if args.ttl and (options["lease"] or args.ignore_lease):
        raise Fault(
            "--ttl gives the key a new lease, so it excludes --lease and --ignore-lease", EXIT_ARGS
        )
    out = output(args, unsupported=["table"])
    with connect(args) as client:
        response = message_flag.write(args.message, partial(client.put, ttl=args.ttl, **options))
        out.show(response, out.put)


def put_body(args: Args) -> bytes:
    """Encodes the PutRequest for the arguments of `put`."""
    return messages.put_request(**_put_options(args, value=b""))


def _put_options(args: Args, value: bytes) -> dict[str, Any]:
    """Converts the arguments of `put` to a request's fields. `value` is used if they have none."""
    arguments = args.positional
    if not arguments:
        raise Fault(_PUT_USAGE, EXIT_ARGS, "kvnode put KEY VALUE, or kvnode put KEY < FILE")
    if args.ignore_value and len(arguments) > 1:
        raise Fault("put command needs only 1 argument when 'ignore-value' is set", EXIT_ARGS)
    if len(arguments) > 1:
        value = os.fsencode(arguments[1])
        hint = 'a value with spaces needs quotes: `kvnode put KEY "two words"`'
        positional(args, 2, "too many arguments", f"{hint}. For an expiry, use --ttl SECONDS")
    elif not value and not args.ignore_value:
        raise Fault(_PUT_USAGE, EXIT_ARGS, 'an empty value is written as kvnode put KEY ""')
    return {
        "key": os.fsencode(arguments[0]),
        "value": value,
        "lease": lease_id(args.lease, "bad lease ID"),
        "prev_kv": args.prev_kv,
        "ignore_value": args.ignore_value,
        "ignore_lease": args.ignore_lease,
    }


def lease_id(text: str, what: str = "bad lease ID arg") -> int:
    """Parses a hexadecimal lease ID. Errors: Fault."""
    return parse_int64(text, Fault(f'{what} ("{text}"), expecting ID in Hex', EXIT_ARGS), base=16)


# --- del ------------------------------------------------------------------------------------------


@client_command(
    "KEY [RANGE_END]",
    switch("from-key", "Delete keys greater than or equal to the given key"),
    switch("prefix", "Delete all keys that start with KEY"),
    switch("prev-kv", "Also print the deleted keys and values"),
    switch("range", "With RANGE_END, skip the warning and its wait of 2 seconds"),
    message_flag.MESSAGE,
)
def delete(args: Args) -> None:
    """Deletes a key or a range of keys, and prints how many it deleted.

    # Delete one key, and say why
    kvnode del greeting -m "No longer used"

    # Delete all keys that start with /cache/, and print them
    kvnode del --prefix /cache/ --prev-kv

    # Delete the keys from a up to, but not including, f
    kvnode del a f --range

    End a prefix with a slash: `--prefix /shop` also deletes /shop2/a. On a terminal, it prints the
    `kvnode revert` that brings the keys back. Otherwise `kvnode history` shows the revision.
    """
    options = _del_options(args)
    out = output(args, unsupported=["table"])
    with connect(args) as client:
        response = message_flag.write(args.message, partial(client.delete, **options))
        out.show(response, out.delete)
        if response.deleted:
            note_undo(args, client, options["key"], options["range_end"], response)
        else:
            note_if_folder(args, client, "del", options["key"], options["range_end"])


def del_body(args: Args) -> bytes:
    """Encodes the DeleteRangeRequest for the arguments of `del`."""
    return messages.delete_range_request(**_del_options(args))


def _del_options(args: Args) -> dict[str, Any]:
    """Returns the request's fields for `del`. Warns and waits if a range lacks --range."""
    arguments = positional(
        args,
        1,
        "del command needs one argument as key and an optional argument as range_end",
        "kvnode del KEY, or kvnode del --prefix PREFIX",
        optional=1,
    )
    key, end = _range_of(args)
    if len(arguments) == 2 and not args.range:
        report(
            f'Warning: Keys between "{arguments[0]}" and "{arguments[1]}" will be deleted. Please '
            "interrupt the command within next 2 seconds to cancel. You can provide `--range` "
            "flag to avoid the delay."
        )
        time.sleep(2)
    return {"key": key, "range_end": end, "prev_kv": args.prev_kv}


# --- compaction -----------------------------------------------------------------------------------


@client_command("REVISION", switch("physical", "Wait until the space is free"))
def compaction(args: Args) -> None:
    """Discards the history before a revision, to free space.

    # Look up the current revision, then drop the history before revision 42
    kvnode status
    kvnode compaction 42

    Each change gets a number, its revision, and the store keeps the old values. After a compaction
    you can't read, watch or roll back to an earlier revision. Current values always stay.
    """
    (text,) = positional(args, 1, "compaction command needs 1 argument", "kvnode compaction REV")
    revision = parse_int64(text, Fault(f'revision "{text}" is not a number'))
    check_output_format(args)
    with connect(args) as client:
        client.compact(revision, physical=args.physical, timeout=command_timeout(args, None))
    write_line(f"compacted revision {revision}")


# --- shared ---------------------------------------------------------------------------------------


def _range_of(args: Args) -> tuple[bytes, bytes]:
    """Returns (key, range_end) for KEY [RANGE_END], --prefix and --from-key."""
    refuse_both(args, "prefix", "from-key")
    key, *rest = map(os.fsencode, args.positional)
    if rest:
        if args.prefix or args.from_key:
            raise Fault(_TOO_MANY, EXIT_ARGS)
        return key, rest[0]
    if args.prefix:
        return messages.prefix_range(key)
    if args.from_key:
        return key or b"\0", b"\0"
    return key, b""
