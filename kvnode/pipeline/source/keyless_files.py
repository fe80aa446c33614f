"""Keeps a prune from deleting a key that a file may have held, if that file gave no keys.

The reason doesn't matter. A failed `sops -d db.enc.yml > db.yml` leaves an empty file, and a part
that arrives as part.jsonl.zst is left out. In both cases, good keys would look deleted.

The keys of *settings* (YAML, JSON, TOML, env and properties) carry their file's name, so db.yml can
have held only the keys under db/. Tables, JSONL and dumps have *whole keys*, so such a file can
have held any key. Beside one, so can a file that was left out, because it may be another part.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from kvnode.base.text.long_lists import first_lines
from kvnode.pipeline.errors import PipelineError, place
from kvnode.pipeline.formats import detection
from kvnode.pipeline.source.shape import NO_OPTIONS, Shape, ignore_pattern

EMPTY_LIST = (
    "it is an empty list, as Consul exports for a wrong prefix; "
    "if it is a setting, rename it to end in .yml"
)
_SETTINGS = {"yaml", "json", "toml", "env", "properties"}
_WHOLE_PREFIX = b""


@dataclass(frozen=True)
class _File:
    path: str
    name: str  # its path below its source folder, or "" if it was named by itself
    reason: str
    formats: set[str]  # those that it may have had
    is_left_out: bool


class KeylessFiles:
    """Learns what each file of a source gave, and then checks a prune."""

    def __init__(self, shape: Shape = NO_OPTIONS) -> None:
        self._has_file_names = shape.file_names is not False
        self._has_whole_keys = bool(shape.key_template)
        self._files: list[_File] = []
        self._good_settings: dict[str, str] = {}  # the name of each that gave keys, by its path

    def note_read(self, path: str, name: str, format: str, reason: str) -> None:
        """Notes a file that was read. `reason` is "" if it gave keys, and else says why not."""
        self._has_whole_keys |= format not in _SETTINGS
        if reason:
            self._files.append(_File(path, name, reason, {format}, is_left_out=False))
        elif format in _SETTINGS:
            self._good_settings[path] = name

    def note_left_out(self, path: str, name: str, reason: str) -> None:
        """Notes a file that was not read."""
        formats = {format for _, format in detection.formats_in_name(name)}
        self._files.append(_File(path, name, reason, formats, is_left_out=True))

    def check_prune(self, prefix: bytes, deleted: Iterable[bytes], allow_empty: bool) -> None:
        """Raises PipelineError if a file without keys may have held one of the deleted keys.

        allow_empty: accept the tables and JSONL files that were read and have no rows.
        """
        files = [file for file in self._files if not self._is_exempt(file, allow_empty)]
        if not files:
            return
        suspected = {folder for file in files for folder in self._folders(file)}
        good = {folder for name in self._good_settings.values() for folder in _folders_of(name)}
        good.discard(_WHOLE_PREFIX)  # of a file named .env
        pruned: set[bytes] = set()
        deletes_other_keys = False  # that are outside the folders of the good settings
        for key in deleted:
            folders = {*_parents(key.removeprefix(prefix))}
            pruned |= folders & suspected
            deletes_other_keys |= folders.isdisjoint(good)
        lines = []
        for file in files:
            # Among settings, a CSV file may be a table or a document, and [] a dump or a list.
            # So they don't keep anyone from removing a setting from another file.
            is_ambiguous = "csv" in file.formats or file.reason == EMPTY_LIST
            if pruned & self._folders(file) or (is_ambiguous and deletes_other_keys):
                lines.append(_describe(file))
        if lines:
            heading = (
                "a file gave no keys, and the prune would delete keys that it may have held; "
                "repair the file. Deleting or ignoring it lets its keys be deleted"
            )
            raise PipelineError("\n".join([heading, *first_lines(lines)]))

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


def _describe(file: _File) -> str:
    ignore = f"add --ignore {shlex.quote(ignore_pattern(file.name))}"
    return f"{place(file.path)}: {file.reason}; to ignore it, {ignore if file.name else 'omit it'}"
