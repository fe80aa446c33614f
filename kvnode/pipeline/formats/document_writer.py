"""Writes records as a YAML or JSON document that reads back the same. Caller: exports."""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

import msgspec
import yaml
from msgspec import Raw

from kvnode.pipeline.formats.documents import parse
from kvnode.pipeline.formats.tree import item_names, plain, unquoted
from kvnode.pipeline.formats.tree_to_records import as_json
from kvnode.pipeline.source.collector import Collector, Record

_BRACKETS_DEEP_MAX = 40  # with the depth of its key, a value stays within what an import reads
_PLAIN_NUMBER = re.compile(rb"(?!-0\Z)-?(0|[1-9][0-9]*)(\.0|\.[0-9]*[1-9])?")
"""Other spellings would not survive a parser: 1.10 becomes 1.1, and 010 becomes 8."""
_DIGITS_MAX = 15  # Helm and JavaScript read every number as a double
_TYPED_IN_GO = re.compile(r"[yYnN]|[-+]?(0[xXoObB]\w+|[0-9_]*(\.[0-9_]*)?([eE][-+]?[0-9_]+)?)")


class _Dumper(yaml.CSafeDumper):
    def represent_text(self, text: str) -> yaml.Node:
        """PyYAML would leave 1e3, 089 and n without quotes, but other parsers give them types."""
        is_typed = _TYPED_IN_GO.fullmatch(text) or not isinstance(unquoted(text), str)
        style = "'" if is_typed else None
        return self.represent_scalar("tag:yaml.org,2002:str", text, style)

    def represent_literal(self, literal: Raw) -> yaml.Node:
        text = bytes(literal).decode()
        as_unquoted = (True, False)  # PyYAML's pair: without quotes, with quotes
        tag = self.resolve(yaml.ScalarNode, text, as_unquoted)  # type: ignore[no-untyped-call]
        return self.represent_scalar(tag, text)


_Dumper.add_representer(str, _Dumper.represent_text)
_Dumper.add_representer(Raw, _Dumper.represent_literal)


def encode_document(records: Iterable[Record], prefix: bytes, format: str, lists: str) -> bytes:
    """Encodes records whose names form a tree. `lists` says how they hold lists."""
    root: dict[str, Any] = {}
    numbered = lists != "json"
    for record in records:
        *folders, name = record.key.removeprefix(prefix).decode().split("/")
        parent = root
        for folder in folders:
            parent = parent.setdefault(folder, {})
        parent[name] = _typed(record.value, numbered)
    if numbered:
        root = {name: _with_lists(item, lists) for name, item in root.items()}
    if format == "json":
        return msgspec.json.format(msgspec.json.encode(root)) + b"\n"
    return yaml.dump(root, Dumper=_Dumper, allow_unicode=True, encoding="utf-8", sort_keys=False)


def _typed(value: bytes, numbered: bool) -> Any:
    """Guesses a value's type, which the store does not keep."""
    digits = value.translate(None, b"-.")
    is_number = len(digits) <= _DIGITS_MAX and _PLAIN_NUMBER.fullmatch(value)
    if is_number or value in (b"true", b"false", b"null"):
        return Raw(value)
    if value == b"{}":
        return {}
    return value.decode() if numbered else _maybe_list(value)


def _maybe_list(value: bytes) -> Any:
    """Returns a list if importing that gives exactly this value, or else the text."""
    if value.startswith(b"["):
        out = Collector(b"")
        out.begin("")
        with out.parsing(value), suppress(UnicodeEncodeError):
            tree = parse(value, "json", out)[0].value
            if as_json(tree) == value:
                items = plain(tree, Raw)
                if _depth(items) <= _BRACKETS_DEEP_MAX:
                    return items
    return value.decode()


def _depth(tree: Any) -> int:
    if not isinstance(tree, dict | list):
        return 0
    children = tree.values() if isinstance(tree, dict) else tree
    return 1 + max(map(_depth, children), default=0)


def _with_lists(tree: Any, lists: str) -> Any:
    """Turns each map whose names are 0, 1, and so on into a list."""
    if not isinstance(tree, dict) or not tree:
        return tree
    numbers = item_names(len(tree), lists)
    if tree.keys() == set(numbers):
        return [_with_lists(tree[number], lists) for number in numbers]
    return {name: _with_lists(item, lists) for name, item in tree.items()}
