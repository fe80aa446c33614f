"""Reads the output of `consul kv export` and of `etcdctl get -w json`."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import TypeVar

import msgspec

from kvnode.pipeline.keys import printable
from kvnode.pipeline.source.collector import Collector

T = TypeVar("T")


class _ConsulEntry(msgspec.Struct):
    key: str
    value: bytes | None
    flags: int = 0


class _EtcdResponse(msgspec.Struct, forbid_unknown_fields=True):
    header: object = None
    kvs: list[msgspec.Raw] = []
    more: bool = False
    count: int = 0


class _EtcdEntry(msgspec.Struct):
    key: bytes
    value: bytes = b""
    lease: int = 0


def read_consul(data: bytes, out: Collector) -> None:
    """Reads Consul's export. The empty entries that mark folders are left out."""
    items = _decode(data, list[msgspec.Raw], "an export of Consul", line=1, out=out)
    for line, entry in _entries(data, items or [], _ConsulEntry, out):
        name = entry.key.encode()
        if name.endswith(b"/") and not entry.value:
            continue
        if entry.flags:
            out.warn(
                line,
                f"the flags of {printable(name)} are dropped, because keys have none",
                kind="flags",
            )
        _add(name, entry.value or b"", line, out)


def read_etcdctl(data: bytes, out: Collector) -> None:
    """Reads etcdctl's response. Keys with a lease are left out."""
    response = _decode(data, _EtcdResponse, "the output of `etcdctl get -w json`", line=1, out=out)
    if response is None:
        return
    if response.more or response.count > len(response.kvs):
        out.reject(1, "the export lacks keys of its range; repeat it without --limit or filters")
    for line, entry in _entries(data, response.kvs, _EtcdEntry, out):
        if entry.lease:
            out.skip_leased()
        else:
            _add(entry.key, entry.value, line, out)


def _add(key: bytes, value: bytes, line: int, out: Collector) -> None:
    """A dump has whole keys. One that is already under the prefix stays where it is."""
    if key.startswith(out.prefix):
        out.add_key(key, value, line)
    else:
        out.add(key, value, line)


def _entries(
    data: bytes, items: list[msgspec.Raw], kind: type[T], out: Collector
) -> Iterator[tuple[int, T]]:
    """Decodes the items of a list in `data`, and yields each valid one with its line."""
    for line, _, text in locate_items(data, items):
        entry = _decode(text, kind, "a key and value", line, out)
        if entry is not None:
            yield line, entry


def _decode(text: bytes, kind: type[T], expected: str, line: int, out: Collector) -> T | None:
    try:
        return msgspec.json.decode(text, type=kind, strict=False)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        out.reject(error_line(text, error, line), f"not {expected}: {error}", text)
        return None


def locate_items(data: bytes, items: list[msgspec.Raw]) -> Iterator[tuple[int, int, bytes]]:
    """Yields the line, the column in bytes, and the text of each item of a JSON array in `data`."""
    start = end = 0
    line = 1
    last_newline = -1
    for text in map(bytes, items):
        previous = start
        start = data.index(text, end)
        end = start + len(text)
        line += data.count(b"\n", previous, start)
        last_newline = max(last_newline, data.rfind(b"\n", previous, start))
        yield line, start - last_newline, text


def error_line(text: bytes, error: Exception, first_line: int = 1) -> int:
    """Returns the line of an error that msgspec has found in `text`."""
    return first_line + text.count(b"\n", 0, error_offset(error))


def error_offset(error: Exception) -> int:
    """Returns the position in bytes of an error that msgspec has found, or 0 if it has none."""
    offset = re.search(r"\(byte (\d+)\)", str(error))
    return int(offset[1]) if offset else 0
