"""Reads JSONL: each line is {"key": ..., "value": ...} or {"key": ..., "value_b64": ...}.

The fast path decodes a whole block of lines at once. A block that contains a bad line, a blank line
or value_b64 is decoded line by line. A million records of 310 bytes take 1.4 s of CPU, including
encoding and sending. Caller: sources.

Invariant: the fast path is taken only if every line of the block starts with `{` and ends with `}`,
and there are as many records as lines. JSON has no raw newline inside a string, and a record has
only its own two braces outside its strings. So each line is one record and line numbers are exact.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import pairwise

import msgspec

from kvnode.base.limits import KEY_BYTES_MAX
from kvnode.ingest.records import BadRecord, Chunk, Limits, excerpt

BLOCK_BYTES = 1 << 20
"""How much is read at once. A batch is never larger, unless a single line is."""

LINE_BYTES_MAX = 128 << 20
"""A longer line is refused without being read. A value of 64 MiB in base64 still fits."""


class _Plain(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    key: str
    value: str


class _Full(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    key: str
    value: str | msgspec.UnsetType = msgspec.UNSET
    value_b64: bytes | msgspec.UnsetType = msgspec.UNSET


_PLAIN = msgspec.json.Decoder(_Plain)
_FULL = msgspec.json.Decoder(_Full)


def read_blocks(read: Callable[[int], bytes], source: str, block_bytes: int) -> Iterator[bytes]:
    """Yields blocks of whole lines, of about `block_bytes`. The last may lack its newline."""
    rest = b""
    while data := read(block_bytes):
        at = data.rfind(b"\n") + 1
        if at == 0:
            rest += data
            if len(rest) > LINE_BYTES_MAX:
                raise BadRecord(source, 0, f"a line of more than {LINE_BYTES_MAX >> 20} MiB: "
                                "is this JSONL?", excerpt(rest))  # fmt: skip
            continue
        yield rest + data[:at] if rest else data[:at]
        rest = data[at:]
    if rest:
        yield rest


def read_jsonl(
    read: Callable[[int], bytes], source: str, start: int, skip_to: int, batch: int,
    limits: Limits, skip_bad: bool, block_bytes: int = BLOCK_BYTES,
) -> Iterator[Chunk]:  # fmt: skip
    """Yields chunks of at most `batch` lines. The first line has position `start`.

    Blocks that end below `skip_to` are counted but not decoded. A bad line is listed in its chunk's
    `bad`, and reading stops there unless `skip_bad` is set.
    """
    position = start
    for block in read_blocks(read, source, block_bytes):
        lines = block.count(b"\n") + (not block.endswith(b"\n"))
        chunk = Chunk(source, position, position + lines, line=position - start + 1)
        position = chunk.end
        if position <= skip_to:
            yield chunk     # the caller still needs its end position
            continue
        if columns := _decode_plain(block, lines, limits):
            chunk.keys, chunk.values = columns
            chunk.positions = range(chunk.start, chunk.end)
        else:
            _decode_lines(block, chunk, limits, skip_bad)
        yield from _slices(chunk, batch)
        if chunk.bad and not skip_bad:
            return


def _slices(chunk: Chunk, batch: int) -> list[Chunk]:
    """Splits a chunk into equal parts of at most `batch` positions."""
    count = chunk.end - chunk.start
    parts = max(1, -(-count // batch))
    bounds = (chunk.start + count * part // parts for part in range(parts + 1))
    return [chunk.cut(start, end) for start, end in pairwise(bounds)]


def _decode_plain(
    block: bytes, lines: int, limits: Limits
) -> tuple[list[bytes], list[bytes]] | None:
    """The fast path. Returns (keys, values), or None if the block must be read line by line."""
    if not block.startswith(b"{") or not block.endswith((b"}\n", b"}", b"}\r\n")):
        return None
    # One pattern checks both ends of all lines, because a search costs half as much as decoding.
    if block.count(b'"}\n{"') != lines - 1 and block.count(b'"}\r\n{"') != lines - 1:
        return None
    try:
        rows = _PLAIN.decode_lines(block)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return None
    if len(rows) != lines:
        return None
    prefix = limits.prefix
    keys = [prefix + row.key.encode() for row in rows]
    values = [row.value.encode() for row in rows]
    if (
        len(min(keys, key=len)) <= len(prefix)
        or len(longest := max(keys, key=len)) > KEY_BYTES_MAX
        or (
            len(block) > limits.value_bytes_max
            and len(longest) + len(max(values, key=len)) > limits.value_bytes_max
        )
    ):
        return None
    return keys, values


def _decode_lines(block: bytes, chunk: Chunk, limits: Limits, skip_bad: bool) -> None:
    """Fills an empty chunk from a block, one line at a time."""
    chunk.positions = positions = list[int]()
    for position, text in enumerate(block.split(b"\n"), chunk.start):
        if not text.strip():
            continue
        record = _decode_line(text, limits)
        if isinstance(record, str):
            chunk.bad.append(chunk.bad_record(position, record, excerpt(text)))
            if not skip_bad:
                chunk.end = position
                return
        else:
            chunk.keys.append(record[0])
            chunk.values.append(record[1])
            positions.append(position)


def _decode_line(text: bytes, limits: Limits) -> tuple[bytes, bytes] | str:
    """Returns (key, value), or the reason why the line is bad."""
    if b"\0" in text:
        return "binary data: a line of JSONL must be text"
    try:
        row = _FULL.decode(text)
        key = limits.prefix + row.key.encode()
        value = row.value.encode() if isinstance(row.value, str) else row.value_b64
    except msgspec.ValidationError as error:
        return f"not a record: {error} (known fields: key, value, value_b64)"
    except (msgspec.DecodeError, UnicodeError) as error:
        return f"not JSON: {error}"
    if not isinstance(value, bytes):
        return "the record has neither `value` nor `value_b64`"
    if isinstance(row.value, str) and isinstance(row.value_b64, bytes):
        return "the record has both `value` and `value_b64`; remove one"
    return limits.fault(key, value) or (key, value)
