"""Reads the files of a source: each one with the reader of its format.

In a folder, a file's name becomes a part of its keys: `port: 5432` in db.yml gives db/port below
the prefix. A file that is named by itself gives only port. Records, faults and warnings all go to a
`Collector`, called `out`, so that one run can report the faults of all files.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Mapping
from io import BytesIO
from typing import Any, BinaryIO, TypeVar

from kvnode.base.errors import command_line_text
from kvnode.pipeline.errors import OptionError, PipelineError, check_switches
from kvnode.pipeline.formats import (
    assignments,
    binary_files,
    detection,
    documents,
    dumps,
    encrypted_or_pointer,
    jsonl,
    partitions,
    tables,
    tree,
)
from kvnode.pipeline.formats.key_template import KeyTemplate
from kvnode.pipeline.formats.table_hints import read_sample, table_hint
from kvnode.pipeline.formats.tree_to_records import flatten
from kvnode.pipeline.source import gzip_input, mistakes, python_data
from kvnode.pipeline.source.collector import Collector
from kvnode.pipeline.source.file_search import FileFinder, report_if_unreadable
from kvnode.pipeline.source.keyless_files import EMPTY_LIST, KeylessFiles
from kvnode.pipeline.source.shape import (
    NO_OPTIONS,
    OPTIONS_FILE,
    Shape,
    combine,
    ignore_matcher,
    make_shape,
)

PathName = str | os.PathLike[str]
"""The path of a file or a directory."""
T = TypeVar("T")

_STDIN = "-"
_NO_KEYS = "it has no keys"
_BUFFER_BYTES = 256 << 10
_TREES = ("yaml", "json", "toml")
_DUMPS = {"consul": dumps.read_consul, "etcdctl": dumps.read_etcdctl}
FORMATS = ("jsonl", "csv", *_TREES, "env", "properties", "files", *_DUMPS)


class Files:
    """A source that consists of files and directories. The path "-" is standard input.

    format: jsonl, csv, yaml, json, toml, env, properties, files, consul or etcdctl. By
        default, each file's extension and content decide. Tables and JSONL may be compressed
        with gzip. The format `files` never decompresses.
    strip_newline: for the format `files`, drop one newline at the end of each value.
    allow_encrypted: read encrypted files and pointers, such as those of Git LFS, as they are.
        Encrypted values then get no warning.
    allow_links: follow links that lead out of the source.

    The other options shape the keys. A file .kvnode.yml in the source directory may set them too.

    exact: store each value as JSON, and escape ~ and / in names as ~0 and ~1. With the same option,
        `export` and `Mirror.nested` then return the data unchanged.
    lists: "json" makes a list one value, which is the default. "numbered" gives each item a key.
        So does "padded", but with numbers of equal width, so that the keys sort as the items do.
    json_depth: a map or list that is this deep in its document becomes one JSON value.
    file_names: False leaves the names of files and folders out of the keys.
    empty_map: the value of an empty map, instead of {}.
    documents: the documents to read from a multi-document file: their numbers from 1, or "all".
    key_template: read CSV, JSONL and JSON arrays as tables, and build each row's key from its
        fields, as in "{region}/{sku}". The value is the row as JSON.
    ignore: gitignore patterns of files and folders to leave out.
    """

    def __init__(
        self,
        *paths: PathName,
        format: str | None = None,
        strip_newline: bool = False,
        allow_encrypted: bool = False,
        allow_links: bool = False,
        exact: bool | None = None,
        lists: str | None = None,
        json_depth: int | None = None,
        file_names: bool | None = None,
        empty_map: str | None = None,
        documents: str | list[int] | None = None,
        key_template: str | None = None,
        ignore: str | Iterable[str] = (),
    ) -> None:
        check_switches(
            strip_newline=strip_newline, allow_encrypted=allow_encrypted, allow_links=allow_links
        )
        python_data.check_paths(paths)
        self.paths = [os.fspath(path) for path in paths]
        self.format = format
        self.strip_newline = strip_newline
        self.allow_encrypted = allow_encrypted
        self.allow_links = allow_links
        self.shape = make_shape(
            {
                "exact": exact,
                "lists": lists,
                "json-depth": json_depth,
                "file-names": file_names,
                "empty-map": empty_map,
                "documents": documents,
                "key-template": key_template,
                "ignore": [ignore] if isinstance(ignore, str) else list(ignore),
            }
        )
        if format not in (None, *FORMATS):
            raise OptionError(f"unknown format {format}; use one of {', '.join(FORMATS)}")
        if strip_newline and format != "files":
            raise OptionError("--strip-newline needs --format files")
        if self.paths.count(_STDIN) > 1:
            raise OptionError("standard input (-) can be read only once")


def read_nested(data: Mapping[Any, Any], out: Collector, shape: Shape) -> None:
    """Reads nested data as the JSON file that `json.dumps(data, indent=2)` gives.

    Errors: SourceError, TypeError or ValueError if JSON can't hold the data.
    """
    text = python_data.encode_nested(data, bool(shape.exact))
    out.mark_shape(shape)
    # The data is no file, so the source does not keep what KeylessFiles learns about it.
    reader = _FileReader(Files(format="json"), shape, KeylessFiles(), out)
    reader.read(BytesIO(text), python_data.DATA_NAME, name="")
    _flatten_layers(shape, out)


def _flatten_layers(shape: Shape, out: Collector) -> None:
    """With `override`, documents get their records only after all of them are merged."""
    if out.override:
        with out.parsing(b""):
            flatten(out.layers.root, shape, out)


def read_files(files: Files, out: Collector, shape: Shape = NO_OPTIONS) -> None:
    """Passes all records of the files to `out`. `shape` adds to the options of `files`."""
    finder = FileFinder(
        files.paths, takes_all=files.format == "files", any_links=files.allow_links, out=out
    )
    shape, ignored = _read_folder_options(files, combine(files.shape, shape), finder, out)
    shape.check()
    out.mark_shape(shape)
    matchers = {folder: ignore_matcher(patterns) for folder, patterns in ignored.items()}
    keyless = out.contents.keyless_files = KeylessFiles(shape, has_layers=out.override)
    reader = _FileReader(files, shape, keyless, out)
    for path in finder.paths:
        if path == _STDIN:
            out.mark_piped()
            # A terminal reports the end of its input only once, but the readers ask again.
            stdin = BytesIO(sys.stdin.buffer.read()) if sys.stdin.isatty() else sys.stdin.buffer
            reader.read(stdin, "<stdin>", name="")
            continue
        if os.path.isdir(path):
            with_tables = bool(shape.key_template)
            for file_path in finder.files_in(path, matchers[path], keyless, with_tables):
                reader.read_file(file_path, os.path.relpath(file_path, path).replace(os.sep, "/"))
        else:
            if not os.path.isfile(path):
                out.mark_piped()
            folder, name = os.path.split(path)
            if matchers[folder](name):
                out.warn_of_path(
                    path, "it matches a pattern to ignore, but is named, so it is read"
                )
            reader.read_file(path, name if files.format == "files" else "")
        out.contents.paths.append(os.path.realpath(path))
    finder.links.check_unchanged()
    if files.format != "files":
        _flatten_layers(shape, out)
    mistakes.warn_of_unused_ignores(files.shape.ignore, finder.ignored, out)
    # A template in OPTIONS_FILE may stay unused: one file can be imported without the tables.
    if files.shape.key_template:
        mistakes.reject_unused_template(out)


def _read_folder_options(
    files: Files, shape: Shape, finder: FileFinder, out: Collector
) -> tuple[Shape, dict[str, tuple[str, ...]]]:
    """Reads each OPTIONS_FILE. Returns the combined shape, and the patterns to ignore by folder."""
    folders = {
        path: path if os.path.isdir(path) else os.path.dirname(path)
        for path in finder.paths
        if path != _STDIN
    }
    ignored = {}
    for folder in dict.fromkeys(folders.values()):
        finder.links.record_volume(folder)
        path = os.path.join(folder, OPTIONS_FILE)
        options = Shape()
        try:
            if not os.path.lexists(path):
                mistakes.warn_of_unread_options(folder, out)
            elif finder.admit_named_path(path):
                options = _read_options(path)
            shape = combine(shape, options)
        except (PipelineError, OSError) as error:
            out.unreadable(path, command_line_text(error))
        ignored[folder] = options.ignore + files.shape.ignore
        out.contents.exclude += map(str.encode, options.exclude)
    return shape, ignored


def _read_options(path: str) -> Shape:
    """Errors: PipelineError, OSError."""
    root = documents.read_settings(path, "yaml")
    options = tree.plain(root, tree.parse_literal)
    entry = root.entries.get("empty-map")
    if entry and isinstance(entry.value, tree.UnquotedValue):
        options["empty-map"] = entry.value.text  # `true` needs no quotes
    if isinstance(options.get("key-template"), dict):
        raise OptionError("YAML reads braces as a map, so put the key-template in quotes")
    return make_shape(options)


class _FileReader:
    def __init__(self, files: Files, shape: Shape, keyless: KeylessFiles, out: Collector) -> None:
        self._files = files
        self._keyless = keyless
        self._shape = shape
        self._template = KeyTemplate(shape.key_template) if shape.key_template else None
        self._out = out

    def read_file(self, path: str, name: str) -> None:
        with report_if_unreadable(path, self._out), open(path, "rb", _BUFFER_BYTES) as file:
            self.read(file, path, name)

    def read(self, file: BinaryIO, path: str, name: str) -> None:
        """Reads one file. `name` is its path below the prefix, including its extension."""
        out = self._out
        out.begin(path)
        start = tables.read_block(file)
        if self._files.format == "files" or not gzip_input.is_gzip(path, start):
            self._read_content(start, file, path, name)
            return
        try:
            with gzip_input.decompressed(start, file, out) as content:
                self._read_content(tables.read_block(content), content, path, name)
        except tree.DocumentError as error:
            out.reject_file(*error.args)

    def _read_content(self, data: bytes, file: BinaryIO, path: str, name: str) -> None:
        """`data` is the first block of the content, and `file` has the rest."""
        out = self._out
        files = self._files
        # The name of other .gz files says nothing: `export -o a.yml.gz` writes plain JSONL.
        plain_path = detection.without_gzip_suffix(path) if out.is_compressed else path
        format, is_table = self._detect(plain_path, data)
        if is_table or format in (None, "jsonl", "csv"):
            checked = BytesIO(data).readline()  # a later record may hold an encrypted file
        else:
            checked = data = data + file.read()
        reason = "" if files.allow_encrypted else encrypted_or_pointer.explain(checked)
        if reason:
            out.unreadable(
                path, f"this file is {reason}, or add --allow-encrypted to publish it as it is"
            )
        elif format == "files":
            self._add_whole_file(data, path, name)
        elif reason := binary_files.explain(data, format):
            out.reject_file(0, reason)
        elif format is None:
            out.unreadable(path, f"the format is unknown; give --format ({', '.join(FORMATS)})")
            if hint := table_hint(data + read_sample(file), format):
                out.add_hint(hint)
        elif data.startswith(detection.UTF16_BOMS):
            out.reject(1, "not UTF-8 text: save the file as UTF-8")
            self._keyless.note_read(path, name, format, _NO_KEYS, out.file)
        elif is_table or format == "jsonl":
            self._read_rows(data.removeprefix(detection.BOM), file, format, path, name)
        elif format == "csv":
            out.reject_file(1, f"CSV has no keys; {table_hint(data + read_sample(file), format)}")
        elif out.is_compressed:
            out.reject_file(
                0,
                "gzip is read only for JSONL, and for tables with --key-template; "
                "decompress this file with `gzip -dc FILE > OUTPUT`",
            )
        else:
            self._read_text(data.removeprefix(detection.BOM), format, path, name)

    def _detect(self, path: str, start: bytes) -> tuple[str | None, bool]:
        """Returns a file's format, if it is known, and whether the file is read as a table."""
        format = self._files.format or detection.by_name(path)
        is_unknown = format is None and not detection.is_csv(path)
        if is_unknown and not start.strip() and self._keyless.overrides_settings:
            return "yaml", False  # as from a failed <(sops -d prod.yml)
        format = format or detection.by_first_line(BytesIO(start).readline())
        if format is None and detection.is_csv(path):  # `export -o a.csv` writes JSONL
            format = "csv"
        if self._template and (table_format := tables.table_format(start, format, self._template)):
            return table_format, True
        return format, False

    def _read_rows(self, start: bytes, file: BinaryIO, format: str, path: str, name: str) -> None:
        out = self._out
        count_before = out.record_count
        if self._template:
            if columns := partitions.lost_columns(path, start, format):
                text = partitions.explain(columns, path, format)
                if {*columns} & {*self._template.fields}:
                    out.reject_file(0, text)
                    return
                out.warn(0, text)
            tables.TableReader(self._template, out).read(start, file, format)
        else:
            jsonl.read_jsonl(start, file, out)
        reason = ""
        if out.record_count == count_before:
            reason = "it has no rows; if that is intended, add --allow-empty"
        # An array holds rows as JSONL does, whereas "json" would stand for settings.
        self._keyless.note_read(
            path, name, "jsonl" if format == "json" else format, reason, out.file
        )

    def _read_text(self, data: bytes, format: str, path: str, name: str) -> None:
        out = self._out
        if format == "json" and self._template:  # such as an API's error, saved as a part
            with out.parsing(data):
                documents.parse(data, format, out)  # a syntax error is the more useful message
                out.reject_file(0, mistakes.NOT_A_TABLE)
            self._keyless.note_read(path, name, format, _NO_KEYS, out.file)
            return
        if not self._files.format and format in ("yaml", "json"):
            format = detection.by_content(data) or format
        problems_before = len(out.contents.problems)
        reason = _NO_KEYS
        with out.parsing(data):
            if self._parse(data, format, name):
                reason = ""
        if format == "json" and reason and data.lstrip().startswith(b"["):
            reason = EMPTY_LIST
        self._keyless.note_read(path, name, format, reason, out.file)
        if format in _DUMPS:
            return
        out.mark_settings()
        hint = mistakes.format_hint(data, format)
        if len(out.contents.problems) > problems_before:
            if hint := hint or table_hint(data, format):
                out.add_hint(hint)
        elif hint:
            out.warn(0, hint)

    def _parse(self, data: bytes, format: str, name: str) -> bool:
        """Returns whether the file gave keys. `{}` and `[]` don't count, even if stored."""
        out = self._out
        count_before = out.record_count
        stem = name.rpartition(".")[0].removesuffix("/")
        if self._shape.file_names is False:
            stem = ""
        folder = os.fsencode(stem + "/") if stem else b""
        if not stem.isprintable() and format not in _DUMPS:
            out.warn_of_invisible(0, stem)
        if format in _DUMPS:
            _DUMPS[format](data, out)
        elif format == "env":
            assignments.read_env(data, folder, out)
        elif format == "properties":
            for line, part in self._chosen(assignments.split_properties(data)):
                assignments.read_properties(part, folder, out, line)
        else:
            roots = documents.parse(data, format, out)
            roots = [root for _, root in self._chosen([(root.line, root) for root in roots])]
            have_entries = [
                self._add_document(root, stem.split("/") if stem else []) for root in roots
            ]
            if not any(have_entries):
                return False
            if out.override:  # its records come later, when all documents are merged
                return True
        return out.record_count > count_before

    def _chosen(self, parts: list[tuple[int, T]]) -> list[tuple[int, T]]:
        """Returns the documents to read. Each comes with its first line."""
        numbers = self._shape.documents
        if len(parts) == 1 and isinstance(numbers, tuple) and 1 not in numbers:
            self._out.warn(0, "its only document is read, although --documents names others")
        if len(parts) < 2 or numbers == "all":
            return parts
        if numbers is None:
            first_line, second_line = (line for line, _ in parts[:2])
            raise tree.DocumentError(
                second_line,
                f"another document follows the one in line {first_line}; choose "
                "with --documents, such as --documents 1, or use --format files",
            )
        if max(numbers) > len(parts):
            raise tree.DocumentError(
                1, f"--documents names {max(numbers)}, but this file has only {len(parts)}"
            )
        return [parts[number - 1] for number in dict.fromkeys(numbers)]

    def _add_document(self, root: tree.Entry, names: list[str]) -> bool:
        """Returns whether the document is valid and has entries."""
        out = self._out
        if tree.is_null(root.value):
            return False
        is_unnamed_list = type(root.value) is tree.List and not names
        if not isinstance(root.value, tree.Map) or is_unnamed_list:
            out.reject(
                root.line,
                "expected a map of names and values; "
                "--format files stores a whole file as one value",
            )
        elif self._shape.json_depth == 0 and not names:
            out.reject(root.line, "--json-depth 0 needs a folder, whose file names are the keys")
        else:
            layer = tree.below(names, root)
            out.add_layer(layer, as_patch=out.override)
            if not out.override:  # otherwise later layers may still change it
                flatten(layer, self._shape, out)
            return bool(root.value.entries)
        return False

    def _add_whole_file(self, data: bytes, path: str, name: str) -> None:
        out = self._out
        if not name:
            out.reject(0, "standard input has no file name to use as the key; save it as a file")
            return
        if out.checks_files:
            self._check_whole_file(data.removeprefix(detection.BOM), path, name)
        if self._files.strip_newline and data.endswith(b"\n"):
            data = data[:-1].removesuffix(b"\r")
        if not data:
            out.mark_empty(os.fsencode(name))
        out.add(os.fsencode(name), data)

    def _check_whole_file(self, data: bytes, path: str, name: str) -> None:
        """Parses a file by its extension, only to find its faults and to show it to a schema."""
        format = detection.by_name(path)
        scratch = Collector(b"", override=self._out.override)
        scratch.begin_same_file(self._out)
        with scratch.parsing(data):
            if format in _TREES:
                roots = documents.parse(data, format, scratch, any_tags=True)
                if len(roots) == 1:
                    self._out.add_layer(tree.below(name.split("/"), roots[0]))
            elif format == "env":
                assignments.read_env(data, b"", scratch)
            elif format == "properties":
                assignments.read_properties(data, b"", scratch)
            elif format == "jsonl":
                jsonl.check_syntax(data, scratch)
        self._out.add_problems_of(scratch)
