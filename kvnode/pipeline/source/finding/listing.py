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
from kvnode.pipeline.source.finding.search import MISNAMED_OPTIONS_FILE, FileFinder, Found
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

_BELOW_THE_SOURCE = "it takes paths below a source folder, and --exclude takes keys"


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
            path_rules, own_patterns = rules[path]
            listing.files += finder.files_in(path, path_rules, bool(listing.shape.key_template))
            # The file may name what is not there yet. But these two forms can never match.
            mistaken = "./", os.path.basename(os.path.abspath(path)) + "/"
            for pattern in own_patterns:
                is_absent = not os.path.isdir(os.path.join(path, mistaken[1]))
                if pattern.lstrip("!/").startswith(mistaken[: 1 + is_absent]):
                    reason = f"ignore: {pattern} matches no file; {_BELOW_THE_SOURCE}"
                    finder.refuse(os.path.join(path, OPTIONS_FILE), reason)
            continue
        listing.piped |= path == STDIN or not os.path.isfile(path)
        name = "" if path == STDIN else os.path.basename(path)
        if name and rules[folders[path]][0].ignores(name):
            finder.refuse(path, "it is named, but matches a pattern to ignore; omit one of them")
        listing.files.append(Found(path, name if files.format == "files" else ""))
    unused = [
        pattern
        for pattern in files.shape.ignore
        if not re.fullmatch(r"(\*\.\w+)?", pattern)  # a source need not have each type of file
        and not any(folder_rules.has_used(pattern) for folder_rules, _ in rules.values())
    ]
    if unused and not finder.problems:
        finder.links.check_unchanged()
        raise OptionError(
            f"--ignore {one_line(','.join(unused))} matches no file; {_BELOW_THE_SOURCE}. "
            f"List the files that may be absent in {OPTIONS_FILE}"
        )
    return listing


def _folder_options(folder: str, finder: FileFinder) -> Shape:
    """Errors: PipelineError, OSError."""
    finder.links.record_volume(folder)
    if os.path.lexists(misnamed := os.path.join(folder, MISNAMED_OPTIONS_FILE)):
        finder.refuse(misnamed, f"options are read only from {OPTIONS_FILE}; rename this file")
    path = os.path.join(folder, OPTIONS_FILE)
    if os.path.lexists(path):
        return _read_options(path) if finder.admit_named_path(path) else NO_OPTIONS
    above = Path(os.path.abspath(folder))
    while above != above.parent and not os.path.exists(above / ".git"):
        above = above.parent
        for other in filter(os.path.exists, (above / OPTIONS_FILE, above / MISNAMED_OPTIONS_FILE)):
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
