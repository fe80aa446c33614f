"""Decides the format of a file when --format is not given."""

from __future__ import annotations

import codecs
import os
import re
from collections.abc import Iterator
from contextlib import suppress

import msgspec
import yaml

from kvnode.pipeline.formats.yaml_events import event_reader

BOM = codecs.BOM_UTF8
UTF16_BOMS = codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE
EXTENSIONS = {
    ".jsonl": "jsonl", ".ndjson": "jsonl", ".yaml": "yaml", ".yml": "yaml", ".json": "json",
    ".toml": "toml", ".env": "env", ".properties": "properties",
}
_DEPTH_MAX = 250
_JSONL_START = re.compile(rb'\s*\{\s*"(key|value)(_b64)?"\s*:')
_Fields = dict[str, msgspec.Raw]


def by_name(path: str) -> str | None:
    """Returns the format that a file's extension stands for."""
    _, dot, extension = path.lower().rpartition(".")
    is_env = os.path.basename(path).startswith(".env.")     # such as .env.production
    return EXTENSIONS.get(dot + extension, "env" if is_env else None)


def by_first_line(line: bytes) -> str | None:
    """Recognizes JSONL. Other text is ambiguous: a="x" is valid in three formats."""
    return "jsonl" if not line or _JSONL_START.match(line.removeprefix(BOM)) else None


def by_content(data: bytes) -> str | None:
    """Recognizes the formats that share the extensions of YAML and JSON."""
    try:
        if data.lstrip().startswith(b"["):
            items = msgspec.json.decode(data, type=list[_Fields])
            return "consul" if items and {"key", "flags", "value"} <= items[0].keys() else None
        fields = msgspec.json.decode(data, type=_Fields)
    except (msgspec.DecodeError, UnicodeError, RecursionError):
        return "manifests" if any(map(_is_manifest, _top_level_names(data))) else None
    if fields.keys() <= {"header", "kvs", "more", "count"} and (
        bytes(fields.get("kvs", b"")).startswith(b"[")
        or b'"cluster_id"' in bytes(fields.get("header", b""))
    ):
        return "etcdctl"
    return "manifests" if _is_manifest(set(fields)) else None


def _is_manifest(names: set[str]) -> bool:
    """Two of the three names are enough, so that a typo in the third is reported."""
    return len(names & {"apiVersion", "kind", "metadata"}) >= 2


def _top_level_names(data: bytes) -> Iterator[set[str]]:
    """Yields the top-level names of the current YAML document, again after each new one."""
    names: set[str] = set()
    depth = nodes = 0
    with suppress(yaml.YAMLError, UnicodeError):    # the format's reader reports it
        for event in iter(event_reader(data), None):
            if depth > _DEPTH_MAX:
                return
            if depth == 0:
                names, nodes = set(), 0
            elif depth == 1 and isinstance(event, yaml.NodeEvent):
                nodes += 1
                if nodes % 2 and isinstance(event, yaml.ScalarEvent):
                    names.add(event.value)
                    yield names
            depth += isinstance(event, yaml.CollectionStartEvent)
            depth -= isinstance(event, yaml.CollectionEndEvent)
