"""The `txn` command, which reads a transaction in etcdctl's syntax from standard input.

    mod("key1") > "0"            comparisons, one per line, up to an empty line
                                 targets: ver(sion), c(reate), m(od), val(ue), lease; = != > <
    put key1 "overwrote"         requests if all comparisons hold (get, put, del with their flags)

    put key1 "created"           requests otherwise
                                 (a final empty line ends the input)

Double-quoted strings support Go's escapes. Single-quoted strings are literal.
"""

import os
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Any

from kvnode.base.codes import Kind
from kvnode.cli.etcdctl import kv
from kvnode.cli.fault import EXIT_INPUT, Fault
from kvnode.cli.flags import Args, parse_int64, switch
from kvnode.cli.global_flags import client_command, connect, output
from kvnode.cli.output.responses import Output
from kvnode.cli.output.stdio import write_line
from kvnode.client import messages
from kvnode.client.results import TxnResult

_QUOTED = r'"(?:[^"\\]|\\.)*+"'
_WORDS = re.compile(rf"{_QUOTED}|'[^']*'|[^'\"\s]\S*[^'\"\s]?")
_COMPARE = re.compile(rf"([^(]*)\(({_QUOTED}|`[^`]*`)\)\s*(\S+)\s+({_QUOTED}|`[^`]*`)")
_ESCAPE = re.compile(rb"\\(x[0-9a-fA-F]{2}|[0-7]{3}|u[0-9a-fA-F]{4}|U[0-9a-fA-F]{8}|.?)", re.DOTALL)
_SIMPLE_ESCAPES = dict(zip(b"abfnrtv\\'\"", b"\a\b\f\n\r\t\v\\'\"", strict=True))
_TARGETS = {
    "ver": "version",
    "version": "version",
    "c": "create",
    "create": "create",
    "m": "mod",
    "mod": "mod",
    "val": "value",
    "value": "value",
    "lease": "lease",
}
_HINT = 'a comparison looks like mod("key") > "0", a request like put key "value"'


@client_command(
    "",
    switch("interactive i", "Prompt for each section"),
    argument_error="txn command does not accept argument",
)
def txn(args: Args) -> None:
    """Compares keys, and then reads or writes, in one atomic transaction.

    # Compare-and-swap: raise the pool size if it is still 10, or else read it
    kvnode txn <<'END'
    value("/shop/db/pool") = "10"

    put /shop/db/pool 20

    get /shop/db/pool

    END

    # Type the three sections at a prompt
    kvnode txn --interactive

    The input has three sections, and each ends with an empty line: the comparisons, the requests to
    run if all of them hold, and the requests to run otherwise. A request is a get, put or del.

    You can compare a key's value, version, lease, create (its first revision) or mod (its last
    one), with `=`, `!=`, `<` or `>`. `version("a") = "0"` means that the key a does not exist.
    """
    out = output(args, unsupported=["table"])
    body = messages.txn_request(
        [*map(parse_compare, _section(args, "compares:"))],
        [*map(parse_request, _section(args, "success requests (get, put, del):"))],
        [*map(parse_request, _section(args, "failure requests (get, put, del):"))],
    )
    with connect(args) as client:
        response = TxnResult.decode(client.call(Kind.TXN, body))
    out.show(response, lambda response: _lines(out, response))


def _lines(out: Output, response: TxnResult) -> Iterator[str | bytes]:
    yield "SUCCESS" if response.succeeded else "FAILURE"
    lines: dict[str, Callable[[Any], Iterable[bytes]]] = {
        "PutResult": out.put,
        "RangeResult": out.range,
        "DeleteResult": out.delete,
    }
    for result in response.responses:
        yield ""
        yield from lines[type(result).__name__](result)


def _section(args: Args, title: str) -> Iterator[str]:
    """Yields the lines of standard input up to the next empty line."""
    if args.interactive:
        write_line(title)
    while (line := os.fsdecode(sys.stdin.buffer.readline())).endswith("\n"):
        if line.isspace():
            return
        yield line.strip()
    raise Fault("EOF", EXIT_INPUT, f'the section "{title}" must end with an empty line')


def parse_compare(line: str) -> bytes:
    """Encodes one line as a Compare. Errors: Fault."""
    match = _COMPARE.match(line)
    if not match:
        raise Fault(f"malformed comparison: {line}", EXIT_INPUT, _HINT)
    word, key, comparison, value = match.groups()
    target = _TARGETS.get(word)
    if target is None:
        raise Fault(f"malformed comparison: {line} (unknown target {word})", EXIT_INPUT, _HINT)
    if comparison not in messages.COMPARISONS:
        raise Fault(
            f"malformed comparison: {line} (unknown operator {comparison})",
            EXIT_INPUT,
            "operators are = != > <",
        )
    text = unquote(value, line)
    error = Fault(f"invalid txn compare request: {line}", EXIT_INPUT, f"{word} needs a number")
    base = 16 if target == "lease" else 10
    wanted = text if target == "value" else parse_int64(text, error, base)
    return messages.compare(unquote(key, line), target, comparison, wanted)


def parse_request(line: str) -> bytes:
    """Encodes a get, put or del line as a RequestOp. Errors: Fault."""
    words = split_words(line)
    if len(words) < 2:
        raise Fault(f"invalid txn request: {line}", EXIT_INPUT, _HINT)
    shapes = {
        "get": (kv.get, kv.get_body, messages.op_range),
        "put": (kv.put, kv.put_body, messages.op_put),
        "del": (kv.delete, kv.del_body, messages.op_delete_range),
    }
    name, *arguments = words
    if name not in shapes:
        raise Fault(f"invalid txn request: {line}", EXIT_INPUT, "requests are get, put and del")
    command, body, op = shapes[name]
    try:
        args = command.parse(name, arguments)
    except Fault as error:
        raise Fault(f"invalid txn request: {line}", EXIT_INPUT, str(error)) from None
    if getattr(args, "message", ""):
        raise Fault(f"invalid txn request: {line}", EXIT_INPUT, "a transaction can't have -m")
    if getattr(args, "ttl", None):
        hint = "a transaction can't have --ttl: use --lease with an ID from `kvnode lease grant 60`"
        raise Fault(f"invalid txn request: {line}", EXIT_INPUT, hint)
    return op(body(args))


def split_words(line: str) -> list[str]:
    """Splits a line into words and removes their quotes, as etcdctl does."""
    return [
        os.fsdecode(unquote(word, line)) if word[0] in "'\"" else word
        for word in _WORDS.findall(line)
    ]


def unquote(text: str, line: str) -> bytes:
    """Returns the bytes of a quoted string. `line` is only used in the error message."""

    def unescape(match: re.Match[bytes]) -> bytes:
        escape = match[1]
        with suppress(LookupError, ValueError, OverflowError):
            if len(escape) <= 1:
                return bytes([_SIMPLE_ESCAPES[escape[0]]])
            if escape.isdigit():
                return bytes([int(escape, 8) & 0xFF])
            code = int(escape[1:], 16)
            return bytes([code]) if escape.startswith(b"x") else chr(code).encode()
        raise Fault(f"invalid escape {match[0].decode(errors='replace')} in: {line}", EXIT_INPUT)

    data = os.fsencode(text[1:-1])
    return _ESCAPE.sub(unescape, data) if text[0] == '"' else data
