"""Passes a source from stage to stage. The package's docstring lists the stages.

In a folder, a file's name becomes a part of its keys: `port: 5432` in db.yml gives db/port below
the prefix. A file that is named by itself gives only port. Rows become records at once. So do
settings, unless later layers may still change them.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import nullcontext
from typing import Any

from kvnode.client.recipes.key_codec import escape_name
from kvnode.pipeline.errors import place
from kvnode.pipeline.formats import detection, jsonl, tree
from kvnode.pipeline.formats.reading import Allowance, FormatError, Row
from kvnode.pipeline.formats.spring_profiles import choose_documents
from kvnode.pipeline.formats.tree import LIST, MAP, NULL, Node
from kvnode.pipeline.keys import key_below
from kvnode.pipeline.source import python_data
from kvnode.pipeline.source.contents import Record, SourceContents
from kvnode.pipeline.source.decoding.content import Content, read_content
from kvnode.pipeline.source.decoding.text import Text
from kvnode.pipeline.source.finding.listing import list_files
from kvnode.pipeline.source.finding.search import HIDDEN, Found, unreadable
from kvnode.pipeline.source.merging import Layer, Merged
from kvnode.pipeline.source.options import STDIN, Files, ReadOptions
from kvnode.pipeline.source.parsing.file_parser import EXTRACT_ROWS, FileParser
from kvnode.pipeline.source.parsing.invisible_characters import check_name
from kvnode.pipeline.source.parsing.settings import parse_settings
from kvnode.pipeline.source.parsing.table_hints import with_table_hint
from kvnode.pipeline.source.problems import Problems
from kvnode.pipeline.source.records import checks
from kvnode.pipeline.source.records.builder import JOIN_LISTS, REMOVE_OR_OVERRIDE, RecordBuilder
from kvnode.pipeline.source.records.flatten import flatten
from kvnode.pipeline.source.records.keyless_files import EMPTY_LIST, KeylessFiles
from kvnode.pipeline.source.schema import check_schema, record_tree

_NO_KEYS = "it has no keys"
_NO_ROWS = "it has no rows; if that is intended, add --allow-empty"
_ENV_LAYER = re.compile(r"(^|/)\.env\.(?!.*(example|sample|template|dist|swp))[^/]+$")
_HIDDEN_LAYER = (
    "a hidden file is not read, so it overrides nothing; name it as a layer, or ignore it"
)
_MERGE_SECTIONS = "the second would drop the keys below the first, so merge them, or remove one"


class Stages:
    """Reads the parts of one source, and then returns its contents."""

    def __init__(self, options: ReadOptions) -> None:
        self._options = options
        self._shape = options.shape
        self._contents = SourceContents()
        self._allowance = Allowance()
        self._problems = Problems(self._allowance, options.skip_invalid)
        self._records = RecordBuilder(options, self._problems, self._allowance)
        self._layers: list[Layer] = []  # with --override
        self._schema_trees: dict[object, Node] = {}
        self._files_in_trees: set[int] = set()
        self._profiles: set[str] = set()
        self._names: dict[int, str] = {}  # the path of each file below its source folder
        self._allows_encrypted = True

    def read_rows(self, name: str, rows: Iterable[Row]) -> None:
        """Reads keys and values that come from no file. Messages call them `name`."""
        self._records.add_rows(self._begin(name), rows)

    def read_records(self, name: str, pages: Iterable[Iterable[Record]]) -> None:
        """Reads records that have their whole keys, as the only part of the source."""
        self._begin(name)
        for page in pages:
            self._records.add([*page])

    def read_nested(self, data: Mapping[Any, Any]) -> None:
        """Reads data as the file that `json.dumps(data, indent=2)` gives. Errors: TypeError."""
        encoded = python_data.encode_nested(data, bool(self._shape.exact))
        self._allowance.add_input(len(encoded))
        self._add_settings(Text(encoded), "json", "", self._begin(python_data.DATA_NAME))

    def read_files(self, files: Files) -> None:
        """Errors: PipelineError, OSError."""
        listing = list_files(files, self._shape)
        shape = self._shape = listing.shape
        self._allows_encrypted = files.allow_encrypted
        self._problems.found += listing.finder.problems
        contents = self._contents
        contents.exclude, contents.piped = listing.exclude, listing.piped
        contents.paths = [os.path.realpath(path) for path in listing.finder.paths if path != STDIN]
        keyless = contents.keyless_files = KeylessFiles(shape, has_layers=self._options.override)
        parser = FileParser(files, shape, self._options.record_bytes_max)
        for found in listing.files:
            file = self._begin("<stdin>" if found.path == STDIN else found.path)
            self._names[file] = found.name
            if found.is_empty_folder:
                keyless.note_empty_folder(found.path, file)
            elif found.left_out and self._options.override and _ENV_LAYER.search(found.name):
                if os.path.realpath(found.path) not in contents.paths:
                    self._problems.add(file, FormatError(0, _HIDDEN_LAYER), is_fatal=True)
            elif found.left_out:
                self._records.warnings.add(place(found.path), found.left_out)
                if found.left_out != HIDDEN:
                    keyless.note_left_out(found.path, found.name, found.left_out, file)
            else:
                self._read_file(found, file, files, parser)
        listing.finder.links.check_unchanged()
        # A template in OPTIONS_FILE may stay unused: one file can be imported without the tables.
        has_keys = self._records.count or self._layers
        if files.shape.key_template and has_keys and not self._records.tables:
            reason = "--key-template needs a table: CSV, JSONL or a JSON array of objects"
            self._problems.add(file, FormatError(0, f"{reason}; {EXTRACT_ROWS}"), is_fatal=True)
        # The profiles of an invalid file are unknown, so its problem is the one to report.
        is_refused = self._problems.found and not self._options.skip_invalid
        for item in (
            shape.documents if isinstance(shape.documents, tuple) and not is_refused else ()
        ):
            if isinstance(item, str) and item not in self._profiles and listing.files:
                known = ", ".join(sorted(self._profiles)) or "none"
                reason = f"no document is for the profile {item}; the source has {known}"
                self._problems.add(file, FormatError(0, reason), is_fatal=True)

    def finish(self) -> SourceContents:
        """Errors: SourceError, PipelineError."""
        contents, records, problems = self._contents, self._records, self._problems
        if self._layers:
            self._merge_layers()
        contents.records = records.finish()
        checks.check_order(records.overridden, self._names, problems)
        encrypted, warnings = checks.check_settings(
            contents.records, records.settings, self._options.prefix, problems
        )
        for record in () if self._allows_encrypted else encrypted:
            problems.add_at(record, checks.ENCRYPTED_VALUE, is_fatal=True)
        problems.check()
        if self._options.schema:
            warnings += check_schema(self._all_trees(), self._options, problems)
        contents.warnings = records.warnings.lines() + warnings
        contents.problems, contents.leased = problems.found, records.leased
        contents.lists |= {key: len(node.value) for key, node in records.lists.items()}
        return contents

    def _begin(self, path: str) -> int:
        self._options.progress("reading", self._records.count, None)
        self._problems.paths.append(path)
        return len(self._problems.paths) - 1

    def _read_file(self, found: Found, file: int, files: Files, parser: FileParser) -> None:
        path, keyless = self._problems.paths[file], self._contents.keyless_files
        count_before = self._records.count
        try:
            with nullcontext(sys.stdin.buffer) if found.path == STDIN else open(path, "rb") as data:
                content = read_content(data, path, self._allowance, files.format == "files")
                if files.format == "files":
                    self._add_whole_file(content, found.name, file, files.strip_newline, parser)
                    return
                format, text, rows, is_table = parser.open(
                    content, path, keyless.overrides_settings
                )
                if rows is None:
                    reason = self._add_settings(text, format, found.name, file)
                else:
                    self._records.add_rows(file, rows, is_table)
                    reason = _NO_ROWS if format in ("csv", "jsonl") else _NO_KEYS
                    reason = "" if self._records.count > count_before else reason
                keyless.note_read(path, found.name, format, reason, file)
        except FormatError as error:  # it is unknown which records the file has
            self._problems.add(file, error, is_fatal=True)
        except OSError as error:
            if error.filename != path:  # such as a full disk under the spool
                raise
            self._problems.found.append(unreadable(path, error))

    def _add_settings(self, text: Text, format: str, name: str, file: int) -> str:
        """Returns why the file gave no keys, or "". `{}` and `[]` don't count, even if stored."""
        stem = "" if self._shape.file_names is False else name.rpartition(".")[0].removesuffix("/")
        folders = tuple(stem.split("/")) if stem else ()
        self._records.settings.add(file)
        count_before = self._records.count
        try:
            if not stem.isprintable():
                check_name(stem, 0, stem)
            all_roots = self._parse(text, format, file, syntax_only=False)
            roots, profiles = choose_documents(all_roots, self._shape.documents)
            self._profiles |= profiles
            has_entries = [self._add_document(root, folders, format) for root in roots]
        except FormatError as error:
            self._problems.add(file, with_table_hint(error, text, format))
            return _NO_KEYS
        has_keys = any(has_entries) and (self._layers or self._records.count > count_before)
        if has_keys or (all_roots and not roots):  # a file may be only for other profiles
            return ""
        return EMPTY_LIST if format == "json" and roots[0].kind is LIST else _NO_KEYS

    def _parse(self, text: Text, format: str, file: int, syntax_only: bool) -> list[Node]:
        """Returns the documents. With --override, a value may be repeated, but no section."""
        problems = self._problems
        source = tree.Input(text.peek(), problems.paths[file], file, self._allowance, syntax_only)
        parsed = parse_settings(source, format)
        problems.locators[file] = parsed.locate
        for error in parsed.invalid:
            problems.add(file, error)
        kept = []
        for entries, name, earlier, later in parsed.repeats:
            is_numbered = earlier.kind is LIST and self._shape.has_numbered_lists
            is_section = bool(earlier.value) and (earlier.kind is MAP or is_numbered)
            if is_section or not self._options.override:
                advice = _MERGE_SECTIONS if is_section else REMOVE_OR_OVERRIDE
                advice = JOIN_LISTS if earlier.kind is later.kind is LIST else advice
                problems.add_duplicate(f"the name {name}", earlier, later, advice)
                kept.append((entries, name, earlier))
        for entries, name, earlier in reversed(kept):
            entries[name] = earlier  # the later one is the record that may be skipped
        return parsed.roots

    def _add_document(self, root: Node, folders: tuple[str, ...], format: str) -> bool:
        """Returns whether the document has entries. Errors: FormatError."""
        root.is_document = format not in ("env", "properties")  # --json-depth leaves these alone
        if root.kind is NULL or not (root.is_document or root.value):
            return False
        if not (root.kind is MAP or (root.kind is LIST and folders)):
            advice = "--format files stores a whole file as one value"
            raise FormatError(root.line or 1, f"expected a map of names and values; {advice}")
        if root.is_document and self._shape.json_depth == 0 and not folders:
            raise FormatError(1, "--json-depth 0 needs a folder, whose file names are the keys")
        if self._options.override:
            self._layers.append(Layer(folders, tree.below(folders, root)))
        else:
            self._add_tree(tree.below(folders, root), [root.file] if root.is_document else [])
        return bool(root.value)

    def _add_tree(self, root: Node, files: list[int]) -> None:
        """A schema sees the tree in place of the records of `files`. Errors: FormatError."""
        self._records.add_tree(flatten(root, self._options.prefix, self._shape, self._allowance))
        if self._options.schema and files:
            self._schema_trees[id(root)] = root
            self._files_in_trees.update(files)

    def _add_whole_file(
        self, content: Content, name: str, file: int, strip_newline: bool, parser: FileParser
    ) -> None:
        data = b"".join([content.start, *content.rest])
        parser.refuse_encrypted(data)
        if not name:
            raise FormatError(0, "standard input has no file name for the key; save it as a file")
        self._schema_trees.pop(name, None)  # of an earlier layer
        if self._options.checks_files and (format := detection.by_name(name)):
            text = parser.decode(content._replace(start=data), format)
            if format == "jsonl":
                jsonl.check_syntax(text.lines())
            roots = [] if format == "jsonl" else self._parse(text, format, file, syntax_only=True)
            if self._options.schema and len(roots) == 1 and format in ("yaml", "json", "toml"):
                self._schema_trees[name] = tree.below(name.split("/"), roots[0])
                self._files_in_trees.add(file)
        if strip_newline and data.endswith(b"\n"):
            data = data[:-1].removesuffix(b"\r")
        if not data:
            key = key_below(self._options.prefix, os.fsencode(name))
            self._contents.empty_files[key] = self._problems.paths[file]
        self._records.add_rows(file, [Row(os.fsencode(name), data, line=0)])

    def _merge_layers(self) -> None:
        """Adds the records of the merged settings, and drops the rows that they have removed."""
        rows = self._records.finish()
        files = [layer.tree.file for layer in self._layers]
        try:
            merged = Merged(self._layers, rows, self._shape, self._options.prefix, self._allowance)
            for page in rows.pages():
                self._records.add([*filter(merged.keeps, page)])
            self._add_tree(merged.tree, files)
        except (FormatError, RecursionError) as error:
            fault = error if isinstance(error, FormatError) else FormatError(0, tree.TOO_DEEP)
            self._problems.add(files[-1], fault, is_fatal=True)
            return
        self._records.overridden |= merged.overridden
        for node, reason in merged.invalid:
            self._problems.add_at(node, reason, is_fatal=True)
        for path in merged.cleared if self._shape.has_numbered_lists else ():
            names = [name.encode(errors="surrogatepass") for name in path]
            key = b"/".join(map(escape_name, names) if self._shape.exact else names)
            self._contents.lists[self._options.prefix + key] = 0

    def _all_trees(self) -> Iterator[Node]:
        """Yields the trees of the documents, and one for each record that comes from none."""
        yield from self._schema_trees.values()
        records, in_trees = self._records, self._files_in_trees
        for record in self._contents.records if len(in_trees) < len(self._problems.paths) else ():
            if record.file not in in_trees:
                is_table = record.file in records.tables
                is_exact = bool(self._shape.exact) and (is_table or record.file in records.settings)
                is_json = is_exact or (is_table and self._shape.value_field is None)
                yield record_tree(record, self._options.prefix, is_json, is_exact)
