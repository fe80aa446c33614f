"""Lists the files of a source, under the options of its flags and its .kvnode.yml files.

An option that would have no effect is an error. The import would otherwise publish a file that was
meant to be ignored, or prune keys that were meant to be excluded.
"""

import os
import re
import shlex
import stat
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple

from kvnode.base.errors import command_line_text
from kvnode.pipeline.errors import PipelineError, Problem, place
from kvnode.pipeline.selection import is_required, unmatched_pattern
from kvnode.pipeline.source.finding.file_options import FileOptions
from kvnode.pipeline.source.finding.search import FileFinder, Found, options_files, unreadable
from kvnode.pipeline.source.finding.swapped_links import SourceLinks
from kvnode.pipeline.source.ignoring import IgnoreRules, PathPatterns, ignore_pattern
from kvnode.pipeline.source.options import (
    OPTIONS_FILE,
    STDIN,
    Files,
    ReadOptions,
    Shape,
    combine,
)
from kvnode.pipeline.source.options_file import Options, OptionsFile, read_options

_BELOW_THE_SOURCE = (
    "it takes paths below a source folder, one in each pattern and with forward slashes, "
    "and --exclude takes keys"
)
_NO_PATH = re.compile(r"(^!?|/)\.\.?/|^~/|\w\\\S|,|^\s|\.\w+[\s;]+\S")
"""A path from another folder, a path as on Windows, or several paths in one pattern."""


class Root(NamedTuple):
    """The directory of an environment, its options, and the links that led to them."""

    directory: str
    options: Options
    links: SourceLinks


class _Folder(NamedTuple):
    """A source folder, the folder of a named file, or the directory of an environment.

    options: those of its own .kvnode.yml.
    rules: they include those of --ignore and of the environment.
    root: the directory of the environment, below which this folder has the path `start`.
    """

    options: Shape
    rules: IgnoreRules
    file_options: FileOptions
    root: _Folder | None = None
    start: str = ""

    def shape_of(self, general: Shape, path: str) -> Shape:
        """Returns the options for a path below this folder."""
        if self.root:
            general = self.root.shape_of(general, self.start + path)
        return self.file_options.shape_of(path, general)


@dataclass(frozen=True)
class Listing:
    """The files of a source in the order of reading, and the problems of those that are refused.

    shape: the options of the flags and of all folders. Each file adds those of its patterns.
    is_whole: whether the source is a folder or an environment. Named files are only a part of
        their folders, and need not use all options there.
    links: those on the way to the files. Check them after the last file is read.
    paths: the named files and folders that may be read.
    """

    files: list[Found]
    problems: list[Problem]
    shape: Shape
    is_whole: bool
    links: SourceLinks
    paths: list[str]
    folders: dict[str, _Folder]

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


def list_files(files: Files, options: ReadOptions, root: Root | None = None) -> Listing:
    """The shape of `options` adds to that of `files`. Errors: PipelineError."""
    finder = FileFinder(files.paths, takes_all=files.format == "files", any_links=files.allow_links)
    shape = flags = combine(files.shape, options.shape)
    top = None
    if root:
        shape = combine(flags, root.options.shape)
        rules = IgnoreRules(root.options.shape.ignore)
        top = _Folder(root.options.shape, rules, FileOptions(root.options.files, flags))
    folders = {}
    for folder in dict.fromkeys(_folder_of(path) for path in finder.paths if path != STDIN):
        own, file_options = Options(), FileOptions({}, flags)
        try:
            own = _folder_options(folder, finder, options.prefix, root)
            shape = combine(shape, own.shape)
            file_options = FileOptions(own.files, flags)
        except (PipelineError, OSError) as error:
            finder.refuse(os.path.join(folder, OPTIONS_FILE), command_line_text(error))
        start = _path_below(root.directory, folder) if root else ""
        rules = IgnoreRules(own.shape.ignore + flags.ignore, top.rules if top else None, start)
        folders[folder] = _Folder(own.shape, rules, file_options, top, start)

    found = [
        file
        for path in finder.paths
        for file in _files_at(path, folders, finder, shape, options.override)
    ]
    for each in {shape, *(file.shape for file in found)}:
        each.check()
    if files.format == "files":
        found = [file._replace(name=_key_name(file)) for file in found]

    problems = [*dict.fromkeys(finder.problems), *_mistaken_patterns(folders)]
    if root and top:
        problems += _patterns_for_a_layer(root.directory, top, found)
    is_whole = root is not None or any(map(os.path.isdir, finder.paths))
    if not problems:
        finder.links.check_unchanged()
        _require_matches(files.shape.ignore, folders)
        for owner in (top, *folders.values()):
            if owner and is_whole:
                owner.file_options.require_matches()
    return Listing(found, problems, shape, is_whole, finder.links, finder.paths, folders)


def _files_at(
    path: str, folders: dict[str, _Folder], finder: FileFinder, shape: Shape, is_layer: bool
) -> list[Found]:
    """Returns the files of one named path. `shape` has the options for all files."""
    if path == STDIN:
        return [Found(path, "", shape=shape)]
    folder = folders[_folder_of(path)]
    if path in folders:
        return finder.files_in(path, folder.rules, partial(folder.shape_of, shape), is_layer)
    name = os.path.basename(path)
    if name and folder.rules.ignores(name):  # as after a shell's *
        finder.refuse(path, "it is named, but matches a pattern to ignore; omit one of them")
    return [Found(path, "", shape=folder.shape_of(shape, name))]


def _key_name(file: Found) -> str:
    """With the format `files`, a file that is named by itself needs a name too."""
    return "" if file.path == STDIN else file.name or os.path.basename(file.path)


def _path_below(directory: str, folder: str) -> str:
    """Returns a path with a final slash, or "" for the directory itself."""
    below = os.path.relpath(folder or os.curdir, directory)
    return "" if below == os.curdir else f"{below}/"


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


def _patterns_for_a_layer(directory: str, top: _Folder, files: list[Found]) -> Iterator[Problem]:
    """An environment's `ignore: [/secret.yml]` would not match base/secret.yml, as was meant."""
    unused = [pattern for pattern in top.options.ignore if not top.rules.has_used(pattern)]
    patterns = PathPatterns([pattern for pattern in unused if is_required(pattern)], "ignore")
    meant = {pattern for file in files for pattern in patterns.matching_at_or_above(file.name)}
    for pattern in unused:
        if pattern in meant or _is_mistaken(pattern, directory):
            reason = (
                f"ignore: {pattern} matches no file; it takes paths from the directory of this "
                "file, such as base/secret.yml, one in each pattern"
            )
            yield unreadable(os.path.join(directory, OPTIONS_FILE), reason)


def _is_mistaken(pattern: str, folder: str) -> bool:
    """Returns whether a pattern is no path below `folder`, and so names no file that may come."""
    parts = pattern.lstrip("!/").removeprefix("**/").split("/")
    starts = ("/".join(parts[:end]) for end in range(1, len(parts)))
    whole = os.path.abspath(folder)
    return not pattern.startswith("#") and bool(
        _NO_PATH.search(pattern)
        or any(whole.endswith(f"/{s}") and not os.path.isdir(f"{whole}/{s}") for s in starts)
    )


def _folder_options(folder: str, finder: FileFinder, prefix: bytes, root: Root | None) -> Options:
    """Errors: PipelineError, OSError."""
    if root and not _path_below(root.directory, folder):
        return Options()  # the environment has read them
    finder.check_options_name(folder)
    path = os.path.join(folder, OPTIONS_FILE)
    has_options = os.path.lexists(path)
    for other in _options_above(folder, root):
        above = _read_quietly(other)
        if above.has_prefix(prefix) or (above.environments and not has_options):
            finder.refuse(other, _use_an_environment(above))
        elif not has_options:
            finder.refuse(
                other,
                "these options would not be used, because they are above the source; import "
                f"their folder, or create {path}, which may be empty",
            )
    if not (has_options and finder.admit_named_path(path)):
        return Options()
    own = read_options(path)
    if own.has_prefix(prefix) or (own.environments and folder in finder.paths):
        raise PipelineError(_use_an_environment(own))
    return own.options


def _options_above(folder: str, root: Root | None) -> Iterator[str]:
    """Searches up to the directory of the environment, or to the top of the git repository."""
    above = Path(os.path.abspath(folder))
    while above != above.parent and not os.path.exists(above / ".git"):
        above = above.parent
        if root and above == Path(os.path.abspath(root.directory)):
            return
        yield from map(os.path.relpath, options_files(str(above)))


def _read_quietly(path: str) -> OptionsFile:
    """The file is no part of the source. So its errors don't count, and no link is followed."""
    with suppress(PipelineError, OSError):
        if stat.S_ISREG(os.lstat(path).st_mode):
            return read_options(path)
    return OptionsFile()


def _use_an_environment(file: OptionsFile) -> str:
    return (
        "its environments say which layers belong to which prefix; instead of naming files, "
        f"choose with --env: {', '.join(file.environments)}"
    )
