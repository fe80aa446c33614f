"""Finds out the format of a file, decodes it as that format requires, and calls its reader."""

import re
from collections.abc import Iterator
from io import BytesIO
from itertools import chain, islice
from typing import NamedTuple

from kvnode.pipeline.formats import detection, dumps, jsonl, tables
from kvnode.pipeline.formats.key_template import KeyTemplate
from kvnode.pipeline.formats.reading import Allowance, FormatError, Row, RowBlock
from kvnode.pipeline.source.decoding import encrypted_or_pointer, other_formats
from kvnode.pipeline.source.decoding.content import Content
from kvnode.pipeline.source.decoding.text import LINE_CHARACTERS_DEFAULT, Text
from kvnode.pipeline.source.options import Files, ReadOptions
from kvnode.pipeline.source.parsing.partitions import partition_of
from kvnode.pipeline.source.parsing.settings import parse_alone
from kvnode.pipeline.source.parsing.table_hints import with_table_hint

EXTRACT_ROWS = "if the rows are inside a document, extract them first, as with `jq .items`"
_NOT_A_TABLE = (
    f"this is a JSON document, and not a table; {EXTRACT_ROWS}; "
    "if it holds settings, give the key-template only to the tables, under `files` in .kvnode.yml, "
    "or rename it to end in .yml"
)
_ONLY_ROWS_IN_GZIP = (
    "gzip is read only for JSONL, and for tables with --key-template; "
    "decompress this file with `gzip -dc FILE > OUTPUT`"
)
_RECORD_START = re.compile(r'\{ *"key": *"[^"]*+", *"value(_b64)?": *"')
_ESCAPED_BYTES_MAX = 8  # JSON writes a byte as up to six characters

Rows = Iterator[Row | RowBlock | FormatError]


class Opened(NamedTuple):
    """A file of settings, which has no `rows`, or a stream. Reading that may raise FormatError."""

    format: str
    text: Text
    rows: Rows | None = None
    is_table: bool = False


class FileParser:
    """Opens the files of one source. Errors of all methods: FormatError."""

    def __init__(self, files: Files, options: ReadOptions) -> None:
        shape = options.shape
        self._files = files
        self._has_layers = options.override
        self._check_row_count = options.check_row_count
        self._encoding = shape.encoding or "UTF-8"
        self._line_max = max(LINE_CHARACTERS_DEFAULT, _ESCAPED_BYTES_MAX * options.record_bytes_max)
        self._template = None
        if shape.key_template:
            self._template = KeyTemplate(shape.key_template, shape.value_field, bool(shape.exact))

    def open(self, content: Content, path: str, found_name: str, allowance: Allowance) -> Opened:
        """`found_name` is the file's path below its source folder, or "" if it was named."""
        # The name of other .gz files says nothing: `export -o a.yml.gz` writes plain JSONL.
        name = detection.without_gzip_suffix(path) if content.is_compressed else path
        format = self._files.format or detection.by_name(name)
        self.refuse_encrypted(BytesIO(content.start).readline())  # a later row may hold such a file
        if format == "parquet" or (not format and detection.is_parquet(name, content.start)):
            from kvnode.pipeline.formats.arrow import parquet

            blocks = chain([content.start], content.rest)
            partition = partition_of(found_name)
            rows = parquet.read(
                blocks,
                self._template,
                partition,
                allowance,
                is_part=bool(found_name),
                check_row_count=self._check_row_count,
            )
            return Opened("parquet", Text(b""), rows, is_table=True)
        if reason := other_formats.explain(content.start, "" if format else name):
            raise FormatError(0, reason)
        text = self.decode(content, format)
        if not format and detection.is_csv(name):
            format = detection.by_start(text.start) or "csv"  # `export -o a.csv` writes JSONL
        elif not format and self._has_layers and not text.start.strip():
            # As from a failed <(sops -d prod.yml). --allow-empty must not take it for a table.
            format = "yaml"
        format = format or detection.by_start(text.start)
        if format == "jsonl" and re.match(r"\s*\[\s*\{", text.start):
            raise FormatError(1, "this is a JSON array, and not JSONL; give --format json")
        if self._template and format in (None, "csv", "jsonl", "json"):
            return _open_table(text, format, path, found_name, self._template)
        if format == "jsonl":
            return Opened(format, text, _read_records(text))
        if format is None:
            reason = f"the format is unknown; give --format ({', '.join(detection.FORMATS)})"
            raise with_table_hint(FormatError(0, reason, unreadable=True), text, format)
        if format == "csv":
            raise with_table_hint(FormatError(1, "CSV has no keys"), text, format)
        if content.is_compressed:
            raise FormatError(0, _ONLY_ROWS_IN_GZIP)
        return self._open_whole(text, format)

    def decode(self, content: Content, format: str | None) -> Text:
        """Applies --encoding if the format allows for it."""
        is_table = self._template and format in ("json", "jsonl")
        has_choice = is_table or format in (None, "csv", "ini", "env", "properties")
        encoding = self._encoding if has_choice else None
        return Text(content.start, content.rest, encoding, self._line_max)

    def refuse_encrypted(self, data: bytes) -> None:
        """Refuses ciphertext and pointers, unless those are allowed."""
        if not self._files.allow_encrypted and (what := encrypted_or_pointer.explain(data)):
            reason = f"this file is {what}"
            if self._files.format == "files" or encrypted_or_pointer.is_readable(data):
                reason += ", or add --allow-encrypted to publish it as it is"
            raise FormatError(0, reason, unreadable=True)

    def _open_whole(self, text: Text, format: str) -> Opened:
        whole = text.peek()
        if "ENC[" in whole:  # SOPS leaves its mark at the end
            self.refuse_encrypted(whole.encode())
        if not self._files.format and format in ("yaml", "json"):
            if format == "json" and _RECORD_START.match(whole):
                raise FormatError(1, "this looks like JSONL; give --format jsonl, or --format json")
            format = detection.by_content(whole) or format
        read_dump = {"consul": dumps.read_consul, "etcdctl": dumps.read_etcdctl}.get(format)
        return Opened(format, text, read_dump(whole) if read_dump else None)


def _open_table(
    text: Text, format: str | None, path: str, found_name: str, template: KeyTemplate
) -> Opened:
    partition = partition_of(found_name)
    first = text.start.lstrip()[:1]
    format = format or {"[": "json", "{": "jsonl"}.get(first, "csv")
    if format == "json" and first != "[":  # many programs write JSONL into files named .json
        format, start = "jsonl", text.first_line()
        names = set(tables.json_fields(start))
        has_fields = names | partition.keys() >= {*template.fields}
        if not names or (tables.is_one_object(start) and not has_fields):
            # Such as an API's error, saved as a part. A syntax error is the more useful message.
            faults = parse_alone(text.peek().encode(), "json", path).invalid
            raise faults[0] if faults else FormatError(0, _NOT_A_TABLE)
    if format == "csv":
        rows = tables.read_csv(text.start, text.lines(), template, partition)
    elif format == "jsonl":
        rows = tables.read_jsonl(text.lines(), template, partition)
    else:  # an array holds rows as JSONL does, whereas "json" would stand for settings
        format, rows = "jsonl", tables.read_array(text.peek(), template, partition)
    return Opened(format, text, rows, is_table=True)


def _read_records(text: Text) -> Rows:
    """If the first line is other JSON than a record, its problem gets advice."""
    first = next(jsonl.read(text.first_line().split("\n")), None)
    if isinstance(first, FormatError) and first.reason.startswith("not a record"):
        yield with_table_hint(first, text, "jsonl")
        yield from islice(jsonl.read(text.lines()), 1, None)
    else:
        yield from jsonl.read(text.lines())
