"""Lists the files of a source, under the options of its flags and its .kvnode.yml files.

An option that would have no effect is an error. The import would otherwise publish a file that was
meant to be ignored, or prune keys that were meant to be excluded.
"""

from __future__ import annotations

import os
import re
from dataclasses import dataclass, field
from pathlib import Path

from kvnode.base.errors import command_line_text
from kvnode.pipeline.errors import OptionError, PipelineError, one_line
from kvnode.pipeline.formats import tree
from kvnode.pipeline.source.finding.ignoring import IgnoreRules
from kvnode.pipeline.source.finding.search import FileFinder, Found, options_files
from kvnode.pipeline.source.options import (
    NO_OPTIONS,
    OPTIONS_FILE,
    STDIN,
    Files,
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


@dataclass
class Listing:
    """The files in the order of reading. `finder` has the problems, and the links on the way."""

    finder: FileFinder
    shape: Shape
    files: list[Found] = field(default_factory=list)
    exclude: list[bytes] = field(default_factory=list)
    piped: bool = False


def list_files(files: Files, shape: Shape) -> Listing:
    """`shape` adds to the options of `files`. Errors: PipelineError."""
    finder = FileFinder(files.paths, takes_all=files.format == "files", any_links=files.allow_links)
    listing = Listing(finder, combine(files.shape, shape))
    folders = {
        path: path if os.path.isdir(path) else os.path.dirname(path)
        for path in finder.paths
        if path != STDIN
    }
    rules = {}
    for folder in dict.fromkeys(folders.values()):
        options = NO_OPTIONS
        try:
            options = _folder_options(folder, finder)
            listing.shape = combine(listing.shape, options)
        except (PipelineError, OSError) as error:
            finder.refuse(os.path.join(folder, OPTIONS_FILE), command_line_text(error))
        rules[folder] = IgnoreRules(options.ignore + files.shape.ignore), options.ignore
        listing.exclude += map(str.encode, options.exclude)
    listing.shape.check()
    for path in finder.paths:
        if path in rules:
            listing.files += finder.files_in(path, rules[path][0], bool(listing.shape.key_template))
            continue
        listing.piped |= path == STDIN or not os.path.isfile(path)
        name = "" if path == STDIN else os.path.basename(path)
        if name and rules[folders[path]][0].ignores(name):
            finder.refuse(path, "it is named, but matches a pattern to ignore; omit one of them")
        listing.files.append(Found(path, name if files.format == "files" else ""))
    for folder, (folder_rules, own_patterns) in rules.items():
        for pattern in own_patterns:
            if not folder_rules.has_used(pattern) and _is_mistaken(pattern, folder):
                reason = f"ignore: {pattern} matches no file; {_BELOW_THE_SOURCE}"
                finder.refuse(os.path.join(folder, OPTIONS_FILE), reason)
    unused = [
        pattern
        for pattern in files.shape.ignore
        if not re.fullmatch(r"(\*(\.\w+)+)?", pattern)  # a source need not have each file type
        and not any(folder_rules.has_used(pattern) for folder_rules, _ in rules.values())
    ]
    if unused and not finder.problems:
        finder.links.check_unchanged()
        raise OptionError(
            f"--ignore {one_line(','.join(unused))} matches no file; {_BELOW_THE_SOURCE}. "
            f"List the files that may be absent in {OPTIONS_FILE}"
        )
    return listing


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
