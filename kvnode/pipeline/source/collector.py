"""Collects the records that the readers of files find, checks them, and sorts them by key.

A *record* is a key with its value and its location in the source. A *problem* is an invalid record
or an unreadable file. Problems are raised together at the end, so that a user can repair all at
once.

A source may be larger than the memory, so this is an external merge sort. Records are sorted in
*runs* of bounded size, which wait in a *spool*, a temporary file, until `finish` merges them.
Records with the same key keep the order in which they were read, so --override can choose the
later. Records that arrive in key order, as those of a store do, form one run, which needs no merge.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path

import msgspec

from kvnode.base.limits import PIPELINE_RUN_BYTES
from kvnode.base.progress import Progress, no_progress
from kvnode.client.recipes.nested_data import escape_name, unescape_name
from kvnode.pipeline.errors import OptionError, Problem, SourceError, place
from kvnode.pipeline.formats.tree import DocumentError, Entry, Layers, List, Map
from kvnode.pipeline.keys import key_below, printable
from kvnode.pipeline.source.invisible_characters import invisible_code_points
from kvnode.pipeline.source.keyless_files import KeylessFiles
from kvnode.pipeline.source.shape import Shape
from kvnode.pipeline.spool import Spool, key_of, merge_runs
from kvnode.pipeline.warning_lines import WarningLines

_RECORD_OVERHEAD_BYTES = 170  # of a record's Python objects
_EXCERPT_BYTES = 64 << 10
# The records of a source may be this many times its size, plus a fixed number of bytes.
_EXPANSION_FACTOR = 100
_EXPANSION_BYTES = 8 << 20
_EXPANDS_TOO_MUCH = (
    f"this gzip file expands to more than {_EXPANSION_FACTOR} times its size; if you trust it, "
    "decompress it with `gzip -dc FILE > OUTPUT`, and import that file instead"
)


class Record(msgspec.Struct, array_like=True, gc=False):
    """A whole key, its value, and where the source gave them. `file` numbers the files."""

    key: bytes
    value: bytes
    file: int
    line: int
    column: int


@dataclass
class SourceContents:
    """A source that was read completely. Its records are sorted, and their keys are unique."""

    records: Spool[Record] = field(default_factory=lambda: Spool(list[Record]))
    problems: list[Problem] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    leased: int = 0
    """The number of keys that were left out because they have a lease."""
    revision: int = 0
    """The revision that was read, if the source is a store."""
    paths: list[str] = field(default_factory=list)
    """The files and folders that were named, with links resolved."""
    piped: bool = False
    """Whether a part came from a pipe, whose writer may have failed unnoticed."""
    exclude: list[bytes] = field(default_factory=list)
    """The patterns of the keys that the source's own options protect from a prune."""
    keyless_files: KeylessFiles = field(default_factory=KeylessFiles)
    empty_files: dict[bytes, str] = field(default_factory=dict)
    """With the format `files`: the path of each empty file, by its key."""
    settings_files: set[int] = field(default_factory=set)
    """The numbers of the files in YAML, JSON, TOML, env or properties."""
    table_files: set[int] = field(default_factory=set)
    """The numbers of the files that were read with a key template."""

    def settings(self) -> Iterator[Record]:
        """Yields the records of `settings_files`."""
        if self.settings_files:
            yield from (record for record in self.records if record.file in self.settings_files)

    def check_outside(self, path: str | os.PathLike[str], flag: str) -> None:
        """Raises PipelineError if the next run would read the output file `path` as its source."""
        if any(map(Path(path).resolve().is_relative_to, self.paths)):
            raise OptionError(
                f"the next run could read {path} as a part of the source; "
                f"give {flag} a path outside the source"
            )


class Collector:
    """Receives records, problems and warnings, one file after the other."""

    def __init__(
        self,
        prefix: bytes,
        progress: Progress = no_progress,
        *,
        override: bool = False,
        offers_override: bool = True,
        skip_invalid: bool = False,
        record_bytes_max: int = sys.maxsize,
        checks_files: bool = False,
        for_schema: bool = False,
    ) -> None:
        self.prefix = prefix
        self.override = override
        self.exact = False  # whether the values of settings are JSON, and their names escaped
        self.numbered_lists = False  # whether each item of a list gets a key
        # Whether a file is parsed even if it is stored as one value.
        self.checks_files = checks_files or for_schema
        self.contents = SourceContents()
        self.file_names: list[str] = []
        self.file = -1  # the number of the file that records and problems belong to
        self.layers = Layers()  # all documents, if they are to be merged or checked
        self.layered_files: set[int] = set()  # the numbers of the files in `layers`
        self._warnings = WarningLines()
        self._overridden_files: set[tuple[int, int]] = set()
        self._progress = progress
        self._offers_override = offers_override  # whether the flag would apply to these files
        self._skip_invalid = skip_invalid
        self._record_bytes_max = record_bytes_max
        self._keeps_layers = override or for_schema
        self._budget_bytes = _EXPANSION_BYTES
        self._decompression_budget_bytes = _EXPANSION_BYTES
        self._compressed_files: set[int] = set()
        self._lists: dict[bytes, Entry] = {}  # the location of each list, by its name
        self._run: list[Record] = []
        self._run_bytes = 0
        self._spool = Spool(list[Record])
        self._runs: list[slice] = []
        self._last_key = b""  # of the last run

    @property
    def record_count(self) -> int:
        """The number of records so far."""
        return self._spool.item_count + len(self._run)

    @property
    def is_compressed(self) -> bool:
        """Whether the current file is gzip."""
        return self.file in self._compressed_files

    def is_section(self, tree: object) -> bool:
        """Returns whether a tree has keys below it, unlike a scalar or a list stored as JSON."""
        if isinstance(tree, List) and not self.numbered_lists:
            return False
        return isinstance(tree, Map) and bool(tree.entries)

    def overridden_files(self) -> set[tuple[int, int]]:
        """Returns the numbers of each earlier and later file, if the later one replaced a value."""
        return self._overridden_files | {(old.file, new.file) for old, new in self.layers.replaced}

    def begin(self, file_name: str) -> None:
        """Starts the next file."""
        self.file_names.append(file_name)
        self.file = len(self.file_names) - 1
        self._progress("reading", self.record_count, None)

    def return_to_file(self, file: int) -> None:
        """Attributes the next records and problems to an earlier file, by its number."""
        self.file = file

    def begin_same_file(self, other: Collector) -> None:
        """Starts the file that another collector is reading, under the same number."""
        self.file_names = other.file_names
        self.file = other.file

    @contextmanager
    def parsing(self, data: bytes) -> Iterator[None]:
        """Allows `charge` for a file of this size, and reports an error that ends its reading."""
        self.note_input(len(data))
        try:
            yield
        except DocumentError as error:
            self.reject(*error.args)
        except RecursionError:
            self.reject(1, "the document is nested too deeply")

    def note_input(self, size: int) -> None:
        """Allows `charge` for this many more bytes of the source."""
        if not self.is_compressed:
            self._budget_bytes += _EXPANSION_FACTOR * size

    def mark_compressed(self, size: int) -> None:
        """Notes that the current file is gzip. Only its compressed `size` counts as input."""
        self.note_input(size)
        self._decompression_budget_bytes += _EXPANSION_FACTOR * size
        self._compressed_files.add(self.file)

    def charge_decompressed(self, size: int) -> None:
        """Counts bytes that came out of the current gzip file. Errors: DocumentError."""
        self._decompression_budget_bytes -= size
        if self._decompression_budget_bytes < 0:
            self._decompression_budget_bytes = 0
            raise DocumentError(0, _EXPANDS_TOO_MUCH)

    def charge(self, size: int, line: int) -> None:
        """Counts bytes that a file has only once, but its records repeat. Errors: DocumentError.

        A small file can expand without bound. A YAML alias repeats a whole subtree, and a map's
        name is repeated in each key below it: a name of 100 kB over 10,000 entries makes 1 GB.
        """
        self._budget_bytes -= size
        if self._budget_bytes < 0:
            self._budget_bytes = 0
            if self.is_compressed:
                raise DocumentError(0, _EXPANDS_TOO_MUCH)
            raise DocumentError(line, "long names or aliases make the document too large")

    def add_layer(self, layer: Map, as_patch: bool = False) -> None:
        """Adds the tree of the current file to `layers`, if they are needed."""
        if self._keeps_layers:
            self.layered_files.add(self.file)
            self.layers.add(layer, as_patch)

    def claim_list(self, name: bytes, entry: Entry) -> bool:
        """Records a list's name. If an earlier list has it, reports that and returns False.

        Otherwise the items of both lists could end up in one folder of numbered keys.
        """
        earlier = self._lists.get(name)
        if earlier and not self.override:
            key = key_below(self.prefix, name)
            self.reject_duplicate(f"the list {printable(key)}", earlier, entry)
            return False
        self._lists[name] = entry._replace(value=List())
        return True

    def add(self, name: bytes, value: bytes, line: int = 0, column: int = 0) -> None:
        """Adds a record by its name below the prefix."""
        self.add_key(key_below(self.prefix, name) if name else b"", value, line, column)

    def add_assignment(self, folder: bytes, name: bytes, value: bytes, line: int) -> None:
        """Adds a setting from a format that has only text."""
        if self.exact:
            folder = b"/".join(map(escape_name, folder.split(b"/")))
            name = escape_name(name)
            try:
                value = msgspec.json.encode(value.decode())
            except UnicodeDecodeError:
                self.reject(line, "not UTF-8 text, which --exact needs")
                return
        self.add(folder + name if name else b"", value, line)

    def add_key(self, key: bytes, value: bytes, line: int = 0, column: int = 0) -> None:
        """Adds a record by its whole key."""
        size = len(key) + len(value)
        if not key:
            self.reject(line, "the key is empty", value)
        elif size > self._record_bytes_max:
            self.reject(
                line,
                f"key and value have {size} bytes; at most {self._record_bytes_max} "
                "are allowed (--max-record-bytes, and the node's --max-request-bytes)",
            )
        else:
            self._run.append(Record(key, value, self.file, line, column))
            self._run_bytes += size + _RECORD_OVERHEAD_BYTES
            if self._run_bytes > PIPELINE_RUN_BYTES:
                self._end_run()

    def skip_leased(self) -> None:
        """Counts a key that is left out because it has a lease."""
        self.contents.leased += 1

    def mark_shape(self, shape: Shape) -> None:
        """Notes the options that decide which keys the files become."""
        self.exact = bool(shape.exact)
        self.numbered_lists = shape.lists in ("numbered", "padded")

    def mark_piped(self) -> None:
        """Notes that a part of the source comes from a pipe."""
        self.contents.piped = True

    def mark_settings(self) -> None:
        """Notes that the current file has the names of settings, and not whole keys."""
        self.contents.settings_files.add(self.file)

    def mark_table(self) -> None:
        """Notes that the values of the current file are rows in JSON."""
        self.contents.table_files.add(self.file)

    def mark_revision(self, revision: int) -> None:
        """Notes the revision at which a store was read."""
        self.contents.revision = revision

    def add_problems_of(self, other: Collector) -> None:
        """Reports what another collector has rejected."""
        self.contents.problems += other.contents.problems

    def mark_empty(self, name: bytes) -> None:
        """Notes that the current file is empty, and is the value of the key with this name."""
        self.contents.empty_files[key_below(self.prefix, name)] = self.file_names[self.file]

    def reject(self, line: int, reason: str, text: bytes = b"") -> None:
        """Reports an invalid record. `reason` must not show its value.

        Errors: in a gzip file, those of `charge_decompressed`.
        """
        kept = text[:_EXCERPT_BYTES].decode(errors="replace").strip() if self._skip_invalid else ""
        self.contents.problems.append(Problem(self.file_names[self.file], line, reason, kept))
        if self.is_compressed:  # a problem stays in memory, however short its line was
            self.charge_decompressed(_RECORD_OVERHEAD_BYTES)

    def reject_file(self, line: int, reason: str) -> None:
        """Reports a fault that is never skipped, because the records after it can't be listed."""
        self._skip_invalid = False
        problems = self.contents.problems
        # Corrupt gzip can yield many invalid rows first, and a message has only the first problems.
        index = 0 if self.is_compressed else len(problems)
        problems.insert(index, Problem(self.file_names[self.file], line, reason))

    def reject_duplicate(self, what: str, earlier: Record | Entry, later: Record | Entry) -> None:
        """Reports a key or a name that is given twice."""
        places = (
            place(self.file_names[origin.file], origin.line, origin.column)
            for origin in (earlier, later)
        )
        advice = "remove one, or let the later one win with --override"
        if isinstance(earlier.value, List) and isinstance(later.value, List):
            advice = "lists are never joined, so move all items into one of them"
        elif self.is_section(earlier.value):
            advice = "the second would drop the keys below the first, so merge them, or remove one"
        elif not self._offers_override:
            advice = "remove one"
        elif later.file in self.contents.table_files:
            advice = f"add a field to --key-template, {advice}"
        reason = f"{what} is given twice, at {' and '.join(places)}; {advice}"
        self.contents.problems.append(Problem(self.file_names[later.file], later.line, reason))
        if self.is_compressed:  # as in `reject`, but the next read of the file raises the error
            self._decompression_budget_bytes -= _RECORD_OVERHEAD_BYTES

    def unreadable(self, path: str, reason: str) -> None:
        """Reports a file or folder that cannot be read."""
        self.contents.problems.append(Problem(path, line=0, reason=reason, unreadable=True))

    def warn(self, line: int, text: str, kind: str = "") -> None:
        """Reports something about input that is accepted. Texts that vary need a common `kind`."""
        self._warnings.add(place(self.file_names[self.file], line), text, kind)

    def warn_of_invisible(self, line: int, name: str) -> None:
        """Warns if a name has an invisible character. A printable name needs no call."""
        if codes := invisible_code_points(name):
            self.warn(
                line,
                f"the name {name} has an invisible character ({', '.join(codes)}), "
                "so programs may not find it; remove that character",
                kind=codes[0],
            )

    def warn_of_path(self, path: str, text: str) -> None:
        """Like `warn`, for another file than the current one."""
        self._warnings.add(place(path), text)

    def add_hint(self, text: str) -> None:
        """Adds advice to the last problem."""
        last = self.contents.problems.pop()
        self.contents.problems.append(replace(last, reason=f"{last.reason}; {text}"))

    def finish(self) -> SourceContents:
        """Returns all that was collected. Errors: SourceError."""
        self._end_run()
        self.contents.records = self._merge_runs() if len(self._runs) > 1 else self._spool
        if self.layers.has_removals and len(self.layered_files) < len(self.file_names):
            self.contents.records = self._without_removed(self.contents.records)
        problems = self.contents.problems
        if any(problem.unreadable or not self._skip_invalid for problem in problems):
            raise SourceError(problems)
        self.contents.warnings += self._warnings.lines()
        return self.contents

    def _merge_runs(self) -> Spool[Record]:
        records = Spool(list[Record])
        for batch in merge_runs([self._spool.pages(run) for run in self._runs]):
            records.extend(self._sorted_unique(batch))
            self._progress("sorting", records.item_count, self._spool.item_count)
        return records

    def _without_removed(self, records: Spool[Record]) -> Spool[Record]:
        """Applies the nulls of patches to the earlier files that are no documents, such as .env."""

        def is_removed(record: Record) -> bool:
            if record.file in self.layered_files:
                return False
            names = record.key.removeprefix(self.prefix).split(b"/")
            if self.exact:
                names = [*map(unescape_name, names)]
            return self.layers.removals.last_file(map(os.fsdecode, names)) > record.file

        kept = Spool(list[Record])
        for page in records.pages():
            kept.extend([record for record in page if not is_removed(record)])
        return kept

    def _end_run(self) -> None:
        if records := self._sorted_unique(self._run):
            pages = self._spool.extend(records)
            if self._runs and records[0].key > self._last_key:  # it continues the last run
                pages = slice(self._runs.pop().start, pages.stop)
            self._runs.append(pages)
            self._last_key = records[-1].key
        self._run = []
        self._run_bytes = 0
        self._progress("reading", self._spool.item_count, None)

    def _sorted_unique(self, records: list[Record]) -> list[Record]:
        # Not sorted in place: records are visited and freed faster in the order of their creation.
        ordered = sorted(records, key=key_of)
        if len({record.key for record in records}) == len(records):
            return ordered
        unique = ordered[:1]
        for record in ordered[1:]:
            if record.key != unique[-1].key:
                unique.append(record)
            else:
                unique[-1] = self._on_duplicate(unique[-1], record)
        return unique

    def _on_duplicate(self, earlier: Record, later: Record) -> Record:
        """Returns the record to keep for a key that is given twice."""
        if self.override:
            # Documents are merged first, and get their records after all other files. So the
            # numbers of the files tell which value is later, and the order of arrival does not.
            files = earlier.file, later.file
            self._overridden_files.add((min(files), max(files)))
            return later if later.file >= earlier.file else earlier
        self.reject_duplicate(f"the key {printable(later.key)}", earlier, later)
        return earlier
