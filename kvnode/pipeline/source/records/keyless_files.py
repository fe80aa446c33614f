"""Protects the keys that a file may have held, if that file gave no keys.

The reason doesn't matter. A failed `sops -d db.enc.yml > db.yml` leaves an empty file, and a part
that arrives as part.jsonl.zst is left out. In both cases, a prune would delete good keys. With
--override, files are *layers*, and the defaults of an earlier layer would also replace good values.

The keys of *settings* (YAML, TOML, env and the like) carry their file's name, so db.yml can
have held only the keys under db/. Tables, JSONL and dumps have *whole keys*, so such a file can
have held any key. Beside one, so can a file that was left out, because it may be another part.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from math import inf

from kvnode.base.text.long_lists import first_lines
from kvnode.pipeline.errors import PipelineError, place
from kvnode.pipeline.formats import detection
from kvnode.pipeline.source.finding.ignoring import ignore_pattern
from kvnode.pipeline.source.options import NO_OPTIONS, OPTIONS_FILE, Shape
from kvnode.pipeline.warning_lines import WarningLines

EMPTY_LIST = (
    "it is an empty list, as Consul exports for a wrong prefix; "
    "if it is a setting, rename it to end in .yml"
)
_SETTINGS = set(detection.SETTINGS)
_WHOLE_PREFIX = b""
_BEFORE_ALL_FILES = -1
_PRUNE_REFUSAL = (
    "a file gave no keys, and the import would delete keys that it may have held; "
    "repair the file. Deleting or ignoring it lets its keys be deleted"
)
_LAYER_REFUSAL = (
    "a layer gave no keys, so the import would publish earlier values that it may have overridden; "
    "repair the file. A layer that is empty on purpose must be omitted"
)


@dataclass(frozen=True)
class _File:
    path: str
    name: str  # its path below its source folder, or "" if it was named by itself
    reason: str
    formats: set[str]  # those that it may have had
    position: int  # the files with lower numbers were read before it
    is_left_out: bool = False


class KeylessFiles:
    """Learns what each file of a source gave, and then checks the changes of an import."""

    def __init__(self, shape: Shape = NO_OPTIONS, has_layers: bool = False) -> None:
        self._has_layers = has_layers
        self._has_file_names = shape.file_names is not False
        self._has_whole_keys = bool(shape.key_template)
        self._files: list[_File] = []
        self._empty_folders: list[_File] = []
        self._good_settings: dict[str, str] = {}  # the name of each that gave keys, by its path
        self._good_names: set[str] = set()  # of the files in any format that gave keys

    @property
    def overrides_settings(self) -> bool:
        """Whether the next file is a layer over settings that gave keys.

        If that layer is empty and its format is unknown, it may have held settings too. It must not
        count as a table's part, because --allow-empty would then excuse it.
        """
        return self._has_layers and bool(self._good_settings)

    def note_read(self, path: str, name: str, format: str, reason: str, number: int) -> None:
        """Notes a file that was read. `reason` is "" if it gave keys, and else says why not."""
        self._has_whole_keys |= format not in _SETTINGS
        if reason:
            self._files.append(_File(path, name, reason, {format}, number))
            return
        self._good_names.add(name)
        if format in _SETTINGS:
            self._good_settings[path] = name

    def note_left_out(self, path: str, name: str, reason: str, position: int) -> None:
        """Notes a file that was not read. `position` is its number."""
        formats = {format for _, format in detection.formats_in_name(name)}
        self._files.append(_File(path, name, reason, formats, position, is_left_out=True))

    def note_empty_folder(self, path: str, position: int) -> None:
        """Notes a source folder without files. It is an empty layer, but never blocks a prune."""
        formats = _SETTINGS if self.overrides_settings else {"jsonl"}
        self._empty_folders.append(_File(path, "", "it has no files", formats, position))

    def layer_warnings(self) -> list[str]:
        """Names the empty layers. A file that was left out has a warning already."""
        warnings = WarningLines()
        for file in self._empty_layers():
            if not file.is_left_out:
                warnings.add(
                    place(file.path),
                    "this layer is empty, so an import may be refused; repair it, or omit it",
                )
        return warnings.lines()

    def check(
        self,
        prefix: bytes,
        deleted: Iterable[bytes],
        written: Iterable[tuple[bytes, int]],
        allow_empty: bool,
    ) -> None:
        """Raises PipelineError if a file without keys may have held a key that would change.

        written: each added or changed key, with the number of the file that gave its value. Only
            the layers after that file count, because only they could have replaced the value.
        allow_empty: accept the tables and JSONL files that were read and have no rows.
        """
        layers = self._possible_holders(self._empty_layers(), prefix, written, allow_empty)
        pruned = ((key, _BEFORE_ALL_FILES) for key in deleted)
        if files := layers + self._possible_holders(self._files, prefix, pruned, allow_empty):
            lines = list(dict.fromkeys(map(self._describe, files)))
            heading = _LAYER_REFUSAL if layers else _PRUNE_REFUSAL
            raise PipelineError("\n".join([heading, *first_lines(lines)]))

    def _empty_layers(self) -> list[_File]:
        return self._files + self._empty_folders if self._has_layers else []

    def _possible_holders(
        self,
        files: list[_File],
        prefix: bytes,
        keys: Iterable[tuple[bytes, int]],
        allow_empty: bool,
    ) -> list[_File]:
        """Returns the files that may have held a key, and come after that key's file number."""
        files = [file for file in files if not self._is_exempt(file, allow_empty)]
        if not files:
            return []
        good = {folder for name in self._good_settings.values() for folder in _folders_of(name)}
        good.discard(_WHOLE_PREFIX)  # of a file named .env
        # A file that is only [] or {} can be stored under its name, which makes it a setting too.
        bare = {file.position for file in self._files if not file.is_left_out}
        # The lowest file number among the keys in each folder that the files may have filled.
        lowest = {folder: inf for file in files for folder in self._folders(file)}
        lowest_elsewhere = inf  # among the keys outside the folders of the good settings
        for key, number in keys:
            folders = {*_parents(key.removeprefix(prefix))}
            for folder in folders & lowest.keys():
                lowest[folder] = min(lowest[folder], number)
            if folders.isdisjoint(good) and number not in bare:
                lowest_elsewhere = min(lowest_elsewhere, number)
        holders = []
        for file in files:
            numbers = [lowest[folder] for folder in self._folders(file)]
            # Among settings, a CSV file may be a table or a document, and [] a dump or a list.
            # So they don't keep anyone from removing a setting from another file.
            if "csv" in file.formats or file.reason == EMPTY_LIST:
                numbers.append(lowest_elsewhere)
            if any(number < file.position for number in numbers):
                holders.append(file)
        return holders

    def _is_exempt(self, file: _File, allow_empty: bool) -> bool:
        if not file.is_left_out:
            return allow_empty and file.formats <= {"csv", "jsonl"}
        if "jsonl" in file.formats:
            return False
        # Beside db.yml, db.yml.j2 is a template or a copy of it. And a Makefile has no format.
        name_ends = range(len(os.path.dirname(file.path)), len(file.path))
        is_copy = any(file.path[:end] in self._good_settings for end in name_ends)
        return is_copy or not (file.formats or self._has_whole_keys)

    def _folders(self, file: _File) -> set[bytes]:
        """Returns the folders below the prefix in which a file may have held keys."""
        # JSON may also have been a table or a dump.
        is_settings = not file.is_left_out and file.formats <= _SETTINGS - {"json"}
        may_have_whole_keys = "jsonl" in file.formats or (self._has_whole_keys and not is_settings)
        if may_have_whole_keys or not (self._has_file_names and file.name):
            return {_WHOLE_PREFIX}
        return _folders_of(file.name)

    def _describe(self, file: _File) -> str:
        pattern = ignore_pattern(file.name)
        if not file.name:
            advice = "omit it"
        elif file.name in self._good_names:
            # The flag applies to all source folders, so it would leave out the good file too.
            options = place(file.path.removesuffix(file.name) + OPTIONS_FILE)
            advice = f"add `ignore: ['{pattern}']` to {options}"
        else:
            advice = f"add --ignore {shlex.quote(pattern)}"
        return f"{place(file.path)}: {file.reason}; to ignore it, {advice}"


def _folders_of(name: str) -> set[bytes]:
    """Returns eu/db for eu/db.yml.j2, also as an exact import would escape it."""
    stems = [os.fsencode(stem.removesuffix("/")) for stem, _ in detection.formats_in_name(name)]
    return {*stems, *(stem.replace(b"~", b"~0") for stem in stems)}


def _parents(key: bytes) -> Iterator[bytes]:
    """Yields a/b, a and the whole prefix for a/b."""
    yield key
    while key:
        key = key.rpartition(b"/")[0]
        yield key
