"""Lists the files of a source, each with the options to read it with.

A pattern that would have no effect is an error. The import would otherwise publish a file that was
meant to be ignored.
"""

import os
import re
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from kvnode.pipeline.errors import Problem, place
from kvnode.pipeline.selection import is_required, unmatched_pattern
from kvnode.pipeline.source.finding.file_options import FileOptions
from kvnode.pipeline.source.finding.folder_options import folder_of
from kvnode.pipeline.source.finding.profile_files import with_profiles
from kvnode.pipeline.source.finding.search import FileFinder, Found, unreadable
from kvnode.pipeline.source.ignoring import IgnoreRules, PathPatterns, ignore_pattern
from kvnode.pipeline.source.options import STDIN, Files, Options, ReadOptions
from kvnode.pipeline.source.swapped_links import SourceLinks

_BELOW_THE_SOURCE = (
    "it takes paths below a source folder, one in each pattern and with forward slashes, "
    "and --exclude takes keys"
)
_NO_PATH = re.compile(r"(^!?|/)\.\.?/|^~/|\w\\\S|,|^\s|\.\w+[\s;]+\S")
"""A path from another folder, a path as on Windows, or several paths in one pattern."""


class _Folder(NamedTuple):
    """Applies the patterns of a source folder, or of a named file's folder, and notes their use.

    rules: they include those of --ignore, of the environment and of `parents`.
    """

    options: Options
    rules: IgnoreRules
    parents: dict[str, IgnoreRules]
    file_options: FileOptions


@dataclass(frozen=True)
class Listing:
    """The files of a source in the order of reading, and the problems of those that are refused.

    is_whole: whether the source is a folder or an environment. Named files are only a part of
        their folders, and need not use all options there.
    links: those on the way to the files. Check them after the last file is read.
    paths: the named files and folders that may be read.
    """

    files: list[Found]
    problems: list[Problem]
    is_whole: bool
    links: SourceLinks
    paths: list[str]

    @property
    def is_piped(self) -> bool:
        """Whether a file is a pipe, whose writer may have failed unnoticed."""
        return any(
            path == STDIN or not (os.path.isfile(path) or os.path.isdir(path))
            for path in self.paths
        )

    def how_to_ignore(self, found: Found, options: ReadOptions) -> str:
        """Returns the advice that leaves out a file of a folder, and no other."""
        root, own = options.root, options.folders[found.folder][-1]
        pattern = ignore_pattern(found.name)
        if found.may_be_for_others:  # a pattern for all imports would hide it from its own profile
            if not root:
                return f"to ignore it this time, add --ignore {shlex.quote(pattern)}"
            pattern = ignore_pattern(root.start_of(found.folder) + found.name)
            return f"or else add '{pattern}' to `ignore` in the environment {options.environment}"
        if root and not root.start_of(found.folder):
            own = root
        advice = f"to ignore it, add `ignore: ['{pattern}']` to {place(own.path)}"
        if own.shape.ignore:
            advice = f"to ignore it, add '{pattern}' to the list `ignore` in {place(own.path)}"
        if len(self.paths) == 1:  # the flag applies to all source folders
            advice += f", or add --ignore {shlex.quote(pattern)}"
        return advice


def list_files(files: Files, options: ReadOptions) -> Listing:
    """`options` must have those of the folders. Errors: PipelineError."""
    finder = FileFinder(files.paths, takes_all=files.format == "files", any_links=files.allow_links)
    root = options.root
    top = _folder([root], (), None) if root else None
    folders = {
        path: _folder(own_and_above, files.shape.ignore, top)
        for path, own_and_above in options.folders.items()
    }
    found = [file for path in finder.paths for file in _files_at(path, folders, finder, options)]
    found = with_profiles(found, files.format)
    for each in {options.shape, *(file.shape for file in found)}:
        each.check()
    if files.format == "files":
        found = [file._replace(name=_key_name(file)) for file in found]

    problems = [*dict.fromkeys(finder.problems), *_mistaken_patterns(folders)]
    if top:
        problems += _patterns_for_a_layer(top, found)
    is_whole = root is not None or any(map(os.path.isdir, finder.paths))
    if not problems:
        finder.links.check_unchanged()
        _require_matches(files.shape.ignore, folders)
        for owner in (top, *folders.values()):
            if owner and is_whole:
                owner.file_options.require_matches()
    return Listing(found, problems, is_whole, finder.links, finder.paths)


def _folder(options: Sequence[Options], flags: tuple[str, ...], top: _Folder | None) -> _Folder:
    """`options` end with the folder's own. `top` is the directory of the environment."""
    *above, own = options
    parents = {parent.path: IgnoreRules(parent.shape.ignore) for parent in above}
    outer = [
        (parents[parent.path], start)
        for parent in above
        for start in (*parent.starts_of(own.directory), "")  # with the folder's path, and without
    ]
    if top:
        outer += [(top.rules, start) for start in top.options.starts_of(own.directory)]
    rules = IgnoreRules(own.shape.ignore + flags, outer)
    return _Folder(own, rules, parents, FileOptions(own, top.file_options if top else None))


def _files_at(
    path: str, folders: dict[str, _Folder], finder: FileFinder, options: ReadOptions
) -> list[Found]:
    """Returns the files of one named path."""
    if path == STDIN:
        return [Found(path, "", shape=options.shape)]
    if folder_of(path) not in folders:  # it has changed since the options were read
        finder.refuse(path, "it was replaced while it was read; try again")
        return []
    folder = folders[folder_of(path)]
    shape_of = partial(folder.file_options.shape_of, options.shape)
    if path in folders:
        found = finder.files_in(path, folder.rules, shape_of, is_layer=options.override)
        for parent, rules in folder.parents.items():
            if rules.ignored and not found:  # as a layer, it would leave the defaults in force
                finder.refuse(path, f"{place(parent)} ignores all its files; narrow that pattern")
        return found
    name = os.path.basename(path)
    if name and folder.rules.ignores(name):  # as after a shell's *
        finder.refuse(path, "it is named, but matches a pattern to ignore; omit one of them")
    return [Found(path, "", shape=shape_of(name))]


def _key_name(file: Found) -> str:
    """With the format `files`, a file that is named by itself needs a name too."""
    return "" if file.path == STDIN else file.name or os.path.basename(file.path)


def _require_matches(patterns: tuple[str, ...], folders: dict[str, _Folder]) -> None:
    for pattern in filter(is_required, patterns):
        if not any(folder.rules.has_used(pattern) for folder in folders.values()):
            raise unmatched_pattern("--ignore", pattern, f"it matches no file; {_BELOW_THE_SOURCE}")


def _mistaken_patterns(folders: dict[str, _Folder]) -> Iterator[Problem]:
    """A folder's own pattern may name an absent file, but not one that could never be there."""
    for path, folder in folders.items():
        for pattern in folder.options.shape.ignore:
            if not folder.rules.has_used(pattern) and _is_mistaken(pattern, path):
                reason = f"ignore: {pattern} matches no file; {_BELOW_THE_SOURCE}"
                yield unreadable(folder.options.path, reason)


def _patterns_for_a_layer(top: _Folder, files: list[Found]) -> Iterator[Problem]:
    """An environment's `ignore: [/secret.yml]` would not match base/secret.yml, as was meant."""
    unused = [pattern for pattern in top.options.shape.ignore if not top.rules.has_used(pattern)]
    patterns = PathPatterns([pattern for pattern in unused if is_required(pattern)], "ignore")
    meant = {pattern for file in files for pattern in patterns.matching_at_or_above(file.name)}
    for pattern in unused:
        if pattern in meant or _is_mistaken(pattern, top.options.directory):
            reason = (
                f"ignore: {pattern} matches no file; it takes paths from the directory of this "
                "file, such as base/secret.yml, one in each pattern"
            )
            yield unreadable(top.options.path, reason)


def _is_mistaken(pattern: str, folder: str) -> bool:
    """Returns whether a pattern is no path below `folder`, and so names no file that may come."""
    parts = pattern.lstrip("!/").removeprefix("**/").split("/")
    starts = ("/".join(parts[:end]) for end in range(1, len(parts)))
    whole = os.path.abspath(folder)
    return not pattern.startswith("#") and bool(
        _NO_PATH.search(pattern)
        or any(whole.endswith(f"/{s}") and not os.path.isdir(f"{whole}/{s}") for s in starts)
    )
