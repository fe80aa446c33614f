"""Prints responses (`client.results`) in the format selected by -w, as etcdctl does.

Each command defines its own output for -w simple. The other formats are in `formats`, which is
imported only when it is needed.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any

from kvnode.cli.fault import EXIT_FEATURE, UsageFault
from kvnode.cli.output.stdio import write_line

FORMATS = ("fields", "json", "protobuf", "simple", "table")

SimpleOutput = str | Callable[[Any], Iterable[str | bytes]]
"""The output for -w simple: a fixed line, or a function from the response to its lines."""


class Output:
    """The values of -w and --hex. Raises Fault for a format that is unknown or `unsupported`."""

    def __init__(self, name: str, as_hex: bool, unsupported: Collection[str] = ()) -> None:
        supported = [format for format in FORMATS if format not in unsupported]
        hint = f"use -w {' or '.join(supported)}"
        if name not in FORMATS:
            raise UsageFault("unsupported output format", EXIT_FEATURE, hint)
        if name in unsupported:
            raise UsageFault(f"{name} not supported as output format", EXIT_FEATURE, hint)
        self.name = name
        self.hex = as_hex

    def show(self, response: Any, simple: SimpleOutput) -> None:
        """Prints a response. `simple` also provides -w table, if the command supports it."""
        if self.name in ("simple", "table"):
            lines = [simple] if isinstance(simple, str) else simple(response)
            for line in lines:
                write_line(line)
        else:
            from kvnode.cli.output import formats

            formats.show(self.name, response, self.hex)

    def range(self, response: Any) -> Iterator[bytes]:
        """Returns the lines for a get."""
        return self.pairs(response.kvs)

    def values(self, response: Any) -> Iterator[bytes]:
        """Returns the lines for a get with --print-value-only."""
        return (self.line(kv.value) for kv in response.kvs)

    def put(self, response: Any) -> list[bytes]:
        """Returns the lines for a put: OK, then the previous pair if it was requested."""
        return [b"OK", *self.pairs([response.prev_kv])]

    def delete(self, response: Any) -> list[bytes]:
        """Returns the lines for a delete: the count, then the pairs if they were requested."""
        return [b"%d" % response.deleted, *self.pairs(response.prev_kvs)]

    def pairs(self, kvs: Iterable[Any]) -> Iterator[bytes]:
        """Yields a line for each key and another for its value. Skips None."""
        for kv in filter(None, kvs):
            yield self.line(kv.key)
            yield self.line(kv.value)

    def line(self, data: bytes) -> bytes:
        """Returns a key or a value as it is, or as --hex spells it."""
        if not (self.hex and data):
            return data
        return b"\\x" + data.hex(" ").encode().replace(b" ", b"\\x")
