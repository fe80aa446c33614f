"""Reads Kubernetes manifests in YAML or JSON into records with the API server's keys.

    key    /registry/{resource}/{namespace}/{name}. Cluster-wide kinds have no namespace, and the
           namespace defaults to `default`. resources.py maps kinds to resources.
    value  the unchanged object as compact JSON with sorted keys

Like kubectl, this ignores the file's extension. It reads JSON objects as long as it can, and then
YAML documents. These are split at `---` lines, so a malformed one does not affect the others. An
object with `items` is a list. Its items are imported, and inherit a missing kind or apiVersion.
"""

from __future__ import annotations

import json
import re
from collections.abc import Generator, Iterator
from functools import cache
from typing import Any

from kvnode.pipeline.collector import Collector
from kvnode.pipeline.formats.go_yaml import (
    Charge,
    Warn,
    YamlError,
    documents,
    duplicate_warning,
    json_number,
)
from kvnode.pipeline.formats.resources import Resources

_SEPARATOR = re.compile(rb"^---[ \t\r]*(#.*)?(\n|\Z)", re.MULTILINE)
_DIRECTIVES = re.compile(rb"\s*+%.*+\n(?:[ \t\r]*+(?:[%#].*+)?+\n)*+")
_JSON_SPACES = re.compile(r"[ \t\r\n]*")
_JSON_TOKEN = re.compile(r'([{}])|("[^"\\]*(?:\\.[^"\\]*)*")\s*(:?)')
_LIST_DEPTH_MAX = 8
_KIND_CHARACTERS_MAX = 320      # Kubernetes allows 253 for a group, and 63 for a version or a kind
_UINT64_MAX, _INT64_MIN = (1 << 64) - 1, -(1 << 63)


def canonical(value: Any) -> bytes:
    """Encodes a value as compact JSON with sorted keys."""
    return json.dumps(
        value, ensure_ascii=False, sort_keys=True, separators=(",", ":"), allow_nan=False
    ).encode()


def read_manifests(data: bytes, resources: Resources, out: Collector) -> None:
    """Reads a record from each object. `resources` learns the kinds that the objects define."""
    lines = cache(lambda: [b"", *data.split(b"\n")])
    for line, value in _documents(data, out):
        if isinstance(value, _Fault):
            out.reject(line, str(value), b"".join(lines()[line : line + 1]))
            continue
        text = None
        for record in _records(value, resources, 0):
            # The items of a list inherit its kind, and a definition gives its name to many keys.
            out.charge(len(record[0] if isinstance(record, tuple) else record), line)
            if isinstance(record, tuple):
                out.add(*record, line)
            else:       # only the first fault of a list gets its text
                text = json.dumps(value).encode() if text is None else b""
                out.reject(line, record, text)


# --- documents ------------------------------------------------------------------------------------
# These generators yield (line, value). The value is a _Fault if the document cannot be read.


class _Fault(str):
    """The reason why a document cannot be read."""


def _documents(data: bytes, out: Collector) -> Iterator[tuple[int, Any]]:
    before, fault = 0, None
    if data.lstrip().startswith(b"{"):
        data, before, fault = yield from _json_objects(data, out.warn)
    for line, value in _yaml_documents(data, before, out):
        # Text that starts with "{" but is not valid YAML either was probably meant to be JSON.
        yield fault if fault and isinstance(value, _Fault) else (line, value)
        fault = None


def _yaml_documents(data: bytes, before: int, out: Collector) -> Iterator[tuple[int, Any]]:
    """Reads YAML documents. `before` is the number of lines in the file before `data`."""
    for first, part in _split(data):
        first += before
        try:
            for at, value in documents(part, *_shifted(out, first)):
                if value is not None:
                    yield first + at, value
        except YamlError as error:
            yield first + error.line, _Fault(error.reason)


def _shifted(out: Collector, lines: int) -> tuple[Warn, Charge]:
    def warn(line: int, text: str) -> None:
        out.charge(len(text), lines + line)
        out.warn(lines + line, text)

    return warn, lambda size, line: out.charge(size, lines + line)


def _split(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yields (preceding lines, text) for each document, including the directives before it.

    Like kubectl, it adds a missing final newline, so that a block scalar (`|`) there ends in one.
    """
    begin = lines = 0
    for mark in [*_SEPARATOR.finditer(data), None]:
        if mark and _DIRECTIVES.fullmatch(data, begin, mark.start()):
            continue
        part = data[begin : mark.start() if mark else len(data)]
        yield lines, part if part.endswith(b"\n") else part + b"\n"
        if mark:
            lines += data.count(b"\n", begin, mark.end())
            begin = mark.end()


def _json_objects(
    data: bytes, warn: Warn
) -> Generator[tuple[int, Any], None, tuple[bytes, int, tuple[int, _Fault] | None]]:
    """Yields the leading JSON values. Returns the rest, the lines before it, and its JSON error."""
    has_duplicates = False

    def unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        nonlocal has_duplicates
        out = dict(pairs)
        has_duplicates = has_duplicates or len(out) != len(pairs)
        return out

    decoder = json.JSONDecoder(
        object_pairs_hook=unique, parse_constant=_no_constant, parse_int=_json_int,
        parse_float=lambda text: json_number(float(text)),
    )  # fmt: skip
    at, line = 0, 1
    try:
        text = data.decode()
        while (begin := _JSON_SPACES.match(text, at).end()) < len(text):  # type: ignore[union-attr]
            line += text.count("\n", at, begin)
            value, at = decoder.raw_decode(text, begin)
            if has_duplicates:
                _warn_duplicates(text[begin:at], line, warn)
                has_duplicates = False
            yield line, value
            line += text.count("\n", begin, at)
    except json.JSONDecodeError as error:
        return text[begin:].encode(), line - 1, (error.lineno, _Fault(f"not JSON: {error.msg}"))
    except (ValueError, RecursionError) as error:
        yield line, _Fault(f"not JSON: {error}")
    return b"", line, None


def _warn_duplicates(text: str, line: int, warn: Warn) -> None:
    """Warns about each duplicate key in the JSON `text`, which starts at `line`."""
    objects: list[set[str]] = []
    counted = 0
    for token in _JSON_TOKEN.finditer(text):
        brace, string, colon = token.groups()
        if brace == "{":
            objects.append(set())
        elif brace:
            objects.pop()
        elif colon:
            name = json.loads(string)
            if name in objects[-1]:
                line += text.count("\n", counted, token.start())
                counted = token.start()
                warn(line, duplicate_warning(name))
            objects[-1].add(name)


def _no_constant(name: str) -> Any:
    raise ValueError(f"{name} is not JSON")


def _json_int(text: str) -> int | float:
    """Parses an integer. As in the API server, one that exceeds 64 bits becomes a float."""
    if len(text) > 20 or not _INT64_MIN <= int(text) <= _UINT64_MAX:
        return json_number(float(text))
    return int(text)


# --- objects --------------------------------------------------------------------------------------


def _records(value: Any, resources: Resources, depth: int) -> Iterator[tuple[bytes, bytes] | str]:
    """Yields (key, value) or an error text for the object, or for each item if it is a list."""
    if not isinstance(value, dict):
        yield f"not a manifest: expected an object, but this is {_type_name(value)}"
        return
    kind, version = value.get("kind"), value.get("apiVersion")
    if not isinstance(kind, str) or not kind:
        hint = "; for records of `key` and `value`, use --format jsonl" if "key" in value else ""
        yield f"a manifest needs a `kind`{hint}"
    elif len(kind) > _KIND_CHARACTERS_MAX or (
            isinstance(version, str) and len(version) > _KIND_CHARACTERS_MAX):
        yield "`kind` or `apiVersion` is too long"
    elif "items" not in value:
        yield _record(value, kind, version, resources)
    elif not isinstance(value["items"], list | None):
        yield f"{kind}: `items` must be a list, but this is {_type_name(value['items'])}"
    elif depth >= _LIST_DEPTH_MAX:
        yield f"lists are nested deeper than {_LIST_DEPTH_MAX}"
    else:
        for item in value["items"] or ():
            if isinstance(item, dict) and kind != "List":
                item = {"kind": kind.removesuffix("List"), "apiVersion": version} | item
            yield from _records(item, resources, depth + 1)


def _record(
    value: dict[str, Any], kind: str, version: Any, resources: Resources
) -> tuple[bytes, bytes] | str:
    if not isinstance(version, str) or not version:
        return f"{kind}: a manifest needs an `apiVersion`; if it is not one, use --format yaml"
    metadata = value.get("metadata")
    if not isinstance(metadata, dict):
        return f"{kind}: a manifest needs a `metadata.name`"
    name, namespace = metadata.get("name"), metadata.get("namespace")
    if name is None and metadata.get("generateName"):
        return f"{kind}: `generateName` would create a new name each time; set `metadata.name`"
    for what, text in (("name", name), ("namespace", namespace)):
        fault = _name_fault(text) if text or what == "name" else ""
        if fault:
            return f"{kind}: `metadata.{what}` {fault}"
    if "/" in kind or version.count("/") > 1 or version.startswith("/"):
        return f'"{version}", "{kind}" is not an apiVersion and a kind'
    if kind == "CustomResourceDefinition":
        resources.learn(value)
    resource = resources.find(version, kind)
    middle = f"{namespace or 'default'}/" if resource.namespaced else ""
    try:
        return f"/registry/{resource.path}/{middle}{name}".encode(), canonical(value)
    except (UnicodeError, ValueError, RecursionError) as error:
        return f"{kind} {name}: cannot be represented in JSON: {error}"


def _name_fault(text: Any) -> str:
    """Returns why `text` cannot be a segment of a key, or "" if it can."""
    if text is None or text == "":
        return "is missing" if text is None else "is empty"
    if not isinstance(text, str):
        return f"must be a string, but this is {_type_name(text)}; put it in quotes"
    if "/" in text or "%" in text or text in (".", ".."):
        return f'"{text[:80]}" may not contain / or %, nor be . or ..'
    return ""


def _type_name(value: Any) -> str:
    names = {dict: "an object", list: "a list", str: "a string", bool: "a boolean",
             type(None): "null"}  # fmt: skip
    return names.get(type(value), "a number")
