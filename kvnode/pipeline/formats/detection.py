"""Decides the format of a file when --format is not given."""

import os
import re

import msgspec

SETTINGS = ("yaml", "json", "toml", "ini", "env", "properties")
FORMATS = ("jsonl", "csv", "parquet", *SETTINGS, "files", "consul", "etcdctl")
EXTENSIONS = {
    ".jsonl": "jsonl",
    ".ndjson": "jsonl",
    ".yaml": "yaml",
    ".yml": "yaml",
    ".json": "json",
    ".toml": "toml",
    ".ini": "ini",
    ".env": "env",
    ".properties": "properties",
}
PARQUET_START = rb"PAR[1E](?:[\x15\x19\x26]|...\0).*\0"
"""Thrift or an encrypted page's length follows. So a table whose first column is PAR1 differs."""
_JSONL_START = re.compile(r'\s*\{[ \t]*"(key|value)(_b64)?"\s*:')
_Fields = dict[str, msgspec.Raw]


def by_name(path: str) -> str | None:
    """Returns the format that a file's extension stands for."""
    _, dot, extension = path.lower().rpartition(".")
    is_env = os.path.basename(path).startswith(".env.")  # such as .env.production
    return EXTENSIONS.get(dot + extension, "env" if is_env else None)


def is_csv(path: str) -> bool:
    """Returns whether a file is named as CSV. Unlike EXTENSIONS, that needs a key template."""
    return without_gzip_suffix(path).lower().endswith((".csv", ".tsv"))


def is_parquet(path: str, start: bytes = b"") -> bool:
    """Returns whether a file is named as Parquet, or starts as such."""
    is_named = path.lower().endswith((".parquet", ".parq", ".pq"))
    return is_named or bool(re.match(PARQUET_START, start, re.DOTALL))


def without_gzip_suffix(path: str) -> str:
    """Returns a.csv for a.csv.gz, and any other path as it is."""
    return path[:-3] if path[-3:].lower() == ".gz" else path


def is_read_in_folder(name: str, with_tables: bool) -> bool:
    """Returns whether a file's extension is known. `with_tables` says that there is a template."""
    if by_name(name):
        return True
    inner_format = by_name(without_gzip_suffix(name))
    # Spark names its JSONL part-0.json.gz.
    is_table = is_csv(name) or is_parquet(name) or inner_format == "json"
    return inner_format == "jsonl" or (with_tables and is_table)


def by_start(start: str) -> str | None:
    """Recognizes JSONL. Other text is ambiguous: a="x" is valid in three formats."""
    return "jsonl" if not start or _JSONL_START.match(start) else None


def by_content(data: str) -> str | None:
    """Recognizes the dumps of Consul and etcdctl, which are JSON."""
    try:
        if data.lstrip().startswith("["):
            items = msgspec.json.decode(data, type=list[_Fields])
            return "consul" if items and {"key", "flags", "value"} <= items[0].keys() else None
        fields = msgspec.json.decode(data, type=_Fields)
    except msgspec.DecodeError, UnicodeError, RecursionError:
        return None
    if not fields.keys() <= {"header", "kvs", "more", "count"}:
        return None
    has_keys = bytes(fields.get("kvs", b"")).startswith(b"[")
    if has_keys or b'"cluster_id"' in bytes(fields.get("header", b"")):
        return "etcdctl"
    return None
