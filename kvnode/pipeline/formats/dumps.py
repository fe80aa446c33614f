"""Reads the output of `consul kv export` and of `etcdctl get -w json`."""

import re
from collections.abc import Iterator

import msgspec

from kvnode.pipeline.formats.json_files import places_of
from kvnode.pipeline.formats.reading import FormatError, Row, name_cause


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


def read_consul(text: str) -> Iterator[Row | FormatError]:
    """Reads Consul's export, except the empty entries that mark folders. Errors: FormatError."""
    items = _decode(text, list[msgspec.Raw], "an export of Consul")
    for line, _, item in locate_items(text, items):
        try:
            entry = _decode(item, _ConsulEntry, "a key and value", line)
            note = "Consul's flags are dropped, because keys have none" if entry.flags else ""
            if entry.value or not entry.key.endswith("/"):
                yield Row(entry.key.encode(), entry.value or b"", line, 0, "key", note)
        except FormatError as error:
            yield error


def read_etcdctl(text: str) -> Iterator[Row | FormatError]:
    """Reads etcdctl's response. Errors: FormatError."""
    response = _decode(text, _EtcdResponse, "the output of `etcdctl get -w json`")
    if response.more or response.count > len(response.kvs):
        yield FormatError(1, "the export lacks keys; repeat it without --limit or filters")
    for line, _, item in locate_items(text, response.kvs):
        try:
            entry = _decode(item, _EtcdEntry, "a key and value", line)
            yield Row(entry.key, entry.value, line, 0, "leased" if entry.lease else "key")
        except FormatError as error:
            yield error


def _decode[T](text: str, kind: type[T], expected: str, line: int = 1) -> T:
    try:
        return msgspec.json.decode(text, type=kind, strict=False)
    except (msgspec.DecodeError, RecursionError) as error:
        line += explain_error(text, error)[0] - 1
        raise FormatError(line, f"not {expected}: {error}", text) from None


def locate_items(text: str, items: list[msgspec.Raw]) -> Iterator[tuple[int, int, str]]:
    """Yields the line, the column and the text of each item of a JSON array in `text`."""
    current = ""

    def starts() -> Iterator[int]:
        nonlocal current
        start = 0
        for item in items:
            end, current = start + len(current), str(item, "utf-8")
            start = text.index(current, end)
            yield start

    return ((line, column, current) for line, column in places_of(text, starts()))


def explain_error(text: str, error: Exception) -> tuple[int, str]:
    """Returns the line and the cause of an error that msgspec has found in `text`."""
    match = re.search(r"\(byte (\d+)\)", str(error))
    data, offset = text.encode(), int(match[1]) if match else 0
    rest = data[offset:].decode(errors="ignore") if match else ""
    return data.count(b"\n", 0, offset) + 1, name_cause(rest, error)
