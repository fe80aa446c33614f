"""Lists the files of a source, under the options of its flags and its .kvnode.yml files.

An option that would have no effect is an error. The import would otherwise publish a file that was
meant to be ignored, or prune keys that were meant to be excluded.
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from kvnode.base.errors import command_line_text
from kvnode.pipeline.errors import OptionError, PipelineError, Problem, place
from kvnode.pipeline.formats import tree
from kvnode.pipeline.selection import is_required, unmatched_pattern
from kvnode.pipeline.source.finding.ignoring import IgnoreRules, ignore_pattern
from kvnode.pipeline.source.finding.search import FileFinder, Found, options_files, unreadable
from kvnode.pipeline.source.finding.swapped_links import SourceLinks
from kvnode.pipeline.source.options import (
    NO_OPTIONS,
    OPTIONS_FILE,
    STDIN,
    Files,
    ReadOptions,
    Shape,
    combine,
    make_shape,
)
from kvnode.pipeline.source.parsing.settings import read_map

_BELOW_THE_SOURCE = (
    "it takes paths below a source folder, one in each pattern and with forward slashes, "
    "and --exclude takes keys"
)
_NO_PATH = re.compile(r"(^!?|/)\.\.?/|^~/|\w\\\S|,|^\s|\.\w+[\s;]+\S")
"""A path from another folder, a path as on Windows, or several paths in one pattern."""


class _Folder(NamedTuple):
    """A source folder, or the folder of a named file. `rules` include those of --ignore."""

    options: Shape
    rules: IgnoreRules


@dataclass(frozen=True)
class Listing:
    """The files of a source in the order of reading, and the problems of those that are refused.

    shape: the options of the flags and of all folders.
    links: those on the way to the files. Check them after the last file is read.
    paths: the named files and folders that may be read.
    """

    files: list[Found]
    problems: list[Problem]
    shape: Shape
    links: SourceLinks
    paths: list[str]
    folders: dict[str, _Folder]

    @property
    def exclude(self) -> list[str]:
        """The patterns to exclude that the folders set."""
        return [pattern for folder in self.folders.values() for pattern in folder.options.exclude]

    @property
    def has_folder(self) -> bool:
        """Whether a folder was named. Otherwise the source is only a part of its folders."""
        return any(map(os.path.isdir, self.paths))

    @property
    def is_piped(self) -> bool:
        """Whether a file is a pipe, whose writer may have failed unnoticed."""
        return any(
            path == STDIN or not (os.path.isfile(path) or os.path.isdir(path))
            for path in self.paths
        )

    def how_to_ignore(self, found: Found) -> str:
        """Returns the advice that leaves out this file and no other."""
        if not found.folder:
            return "to leave it out, don't name it"
        options = place(os.path.join(found.folder, OPTIONS_FILE))
        pattern = ignore_pattern(found.name)
        advice = f"to ignore it, add `ignore: ['{pattern}']` to {options}"
        if self.folders[found.folder].options.ignore:
            advice = f"to ignore it, add '{pattern}' to the list `ignore` in {options}"
        if len(self.paths) == 1:  # the flag applies to all source folders
            advice += f", or add --ignore {shlex.quote(pattern)}"
        return advice


def list_files(files: Files, options: ReadOptions) -> Listing:
    """The shape of `options` adds to that of `files`. Errors: PipelineError."""
    finder = FileFinder(files.paths, takes_all=files.format == "files", any_links=files.allow_links)
    shape = combine(files.shape, options.shape)
    folders = {}
    for folder in dict.fromkeys(_folder_of(path) for path in finder.paths if path != STDIN):
        own = NO_OPTIONS
        try:
            own = _folder_options(folder, finder)
            shape = combine(shape, own)
        except (PipelineError, OSError) as error:
            finder.refuse(os.path.join(folder, OPTIONS_FILE), command_line_text(error))
        folders[folder] = _Folder(own, IgnoreRules(own.ignore + files.shape.ignore))
    shape.check()

    found = []
    for path in finder.paths:
        if path in folders:
            found += finder.files_in(
                path, folders[path].rules, bool(shape.key_template), options.override
            )
            continue
        name = "" if path == STDIN else os.path.basename(path)
        if name and folders[_folder_of(path)].rules.ignores(name):  # as after a shell's *
            finder.refuse(path, "it is named, but matches a pattern to ignore; omit one of them")
        found.append(Found(path, name if files.format == "files" else ""))

    problems = [*finder.problems, *_mistaken_patterns(folders)]
    if not problems:
        finder.links.check_unchanged()
        _require_matches(files.shape.ignore, folders)
    return Listing(found, problems, shape, finder.links, finder.paths, folders)


def _folder_of(path: str) -> str:
    return path if os.path.isdir(path) else os.path.dirname(path)


def _require_matches(patterns: tuple[str, ...], folders: dict[str, _Folder]) -> None:
    for pattern in filter(is_required, patterns):
        if not any(folder.rules.has_used(pattern) for folder in folders.values()):
            raise unmatched_pattern("--ignore", pattern, f"it matches no file; {_BELOW_THE_SOURCE}")


def _mistaken_patterns(folders: dict[str, _Folder]) -> Iterator[Problem]:
    """A folder's own pattern may name an absent file, but not one that could never be there."""
    for path, folder in folders.items():
        for pattern in folder.options.ignore:
            if not folder.rules.has_used(pattern) and _is_mistaken(pattern, path):
                reason = f"ignore: {pattern} matches no file; {_BELOW_THE_SOURCE}"
                yield unreadable(os.path.join(path, OPTIONS_FILE), reason)


def _is_mistaken(pattern: str, folder: str) -> bool:
    """Returns whether a pattern is no path below `folder`, and so names no file that may come."""
    parts = pattern.lstrip("!/").removeprefix("**/").split("/")
    starts = ("/".join(parts[:end]) for end in range(1, len(parts)))
    whole = os.path.abspath(folder)
    return not pattern.startswith("#") and bool(
        _NO_PATH.search(pattern)
        or any(whole.endswith(f"/{s}") and not os.path.isdir(f"{whole}/{s}") for s in starts)
    )


def _folder_options(folder: str, finder: FileFinder) -> Shape:
    """Errors: PipelineError, OSError."""
    finder.links.record_volume(folder)
    path = os.path.join(folder, OPTIONS_FILE)
    for other in options_files(folder):
        if other != path:
            finder.refuse(other, f"options are read only from {OPTIONS_FILE}; rename this file")
    if os.path.lexists(path):
        return _read_options(path) if finder.admit_named_path(path) else NO_OPTIONS
    above = Path(os.path.abspath(folder))
    while above != above.parent and not os.path.exists(above / ".git"):
        above = above.parent
        for other in options_files(str(above)):
            finder.refuse(
                os.path.relpath(other),
                "these options would not be used, because they are above the source; import "
                f"their folder, or create {path}, which may be empty",
            )
    return NO_OPTIONS


def _read_options(path: str) -> Shape:
    root = read_map(path, "yaml")
    options = tree.plain(root, tree.parse_literal)
    for name in "empty-map", "value-field":
        if name in options and isinstance(root.value[name].value, str):
            options[name] = root.value[name].value  # `true` needs no quotes
    if isinstance(options.get("key-template"), dict):
        raise OptionError("YAML reads braces as a map, so put the key-template in quotes")
    return make_shape(options)
