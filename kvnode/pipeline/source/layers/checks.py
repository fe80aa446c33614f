"""Refuses layers that would not override what their author meant them to."""

import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain

from kvnode.pipeline.errors import Problem
from kvnode.pipeline.formats.reading import FormatError
from kvnode.pipeline.formats.tree import NULL
from kvnode.pipeline.keys import printable
from kvnode.pipeline.source.layers.levels import Entry
from kvnode.pipeline.source.layers.merging import Merged
from kvnode.pipeline.source.outline import is_path
from kvnode.pipeline.source.problems import SourceFile, fatal_at
from kvnode.pipeline.source.setting_names import Reading, may_be_alike, readings_of, setting_of

_WORDS_OF_DEFAULTS = {"base", "common", "default", "defaults", "values"}
_WORDS_OF_EXAMPLES = {"dist", "example", "sample", "template"}
_DATE = re.compile(
    r"""(?x) (?<![0-9])
    (?: (?:19|20)\d\d (?: [-_.]\d\d? | \d{4} ) | \d\d?[-_.]\d\d?[-_.] (?:19|20)\d\d )
    (?: [-_.:T]? \d )*+  # the day, or the time
    """
)


def check_spellings(merged: Merged, files: Sequence[SourceFile]) -> Iterator[Problem]:
    """Refuses a layer that spells an earlier setting in another way.

    `db.port: 1` and `db: {port: 2}` are two keys, so neither overrides the other. But Spring takes
    them for one setting, and both are the variable DB_PORT. One layer may have both.
    """
    if len(merged.layers) == 1:
        return
    first_layers: dict[bytes, int] = {}  # by spelling
    spellings = [
        [setting_of(b"/".join(entry.path.parts)) for entry in layer] for layer in merged.layers
    ]
    for number, of_layer in reversed([*enumerate(spellings)]):
        first_layers |= dict.fromkeys(of_layer, number)
    if not may_be_alike(first_layers):
        return
    stored: dict[Reading, tuple[bytes, Entry]] = {}  # the first that remains
    for spelling, entry in zip(chain(*spellings), chain(*merged.layers), strict=True):
        remains = merged.top.find(entry.path.parts).value is not None
        if is_path(entry.path) or not (remains or entry.node.kind is NULL):
            continue
        for reading in readings_of(spelling):
            if remains:
                stored.setdefault(reading, (spelling, entry))
            other_spelling, other = stored.get(reading, (spelling, entry))
            if first_layers[other_spelling] != first_layers[spelling]:
                reason = (
                    f"{printable(spelling)} would not override {printable(other_spelling)} from "
                    f"{files[other.node.file].place(other.node)}, although programs take them for "
                    "one setting; write both in the same way, or both in one file"
                )
                yield fatal_at(files, entry.node, reason)
                break


def check_order(
    overridden: Iterable[tuple[int, int]], files: Sequence[SourceFile]
) -> Iterator[Problem]:
    """Refuses a file that overrides another only because of how their names are sorted.

    overridden: the numbers of each earlier and later file.
    """
    for earlier, later in sorted(overridden):
        if advice := _doubt_about_order(files[earlier], files[later]):
            reason = f"it would override {files[earlier].path}, because it is read later; {advice}"
            yield files[later].fatal(FormatError(0, reason))


def _doubt_about_order(first: SourceFile, second: SourceFile) -> str:
    """Returns the remedy if two files may be in the wrong order, or else ""."""
    parts = zip(first.path.split("/"), second.path.split("/"), strict=False)
    a, b = next(((a, b) for a, b in parts if a != b), ("", ""))
    if a >= b or _is_numbered_before(a, b):
        return ""
    advice = "name the files in order, with the defaults first"
    folder = first.path.removesuffix(a)

    # In a folder, the names must show that the order is meant.
    if first.path.removesuffix(first.name) == second.path.removesuffix(second.name):
        is_above = second.path.startswith(f"{folder}{b}/")  # files precede folders
        return "" if is_above or _is_more_general(a, b) else f"{advice}, or number them"

    # Named files are in order. But a shell's * puts app-prod.yml before app.yml.
    are_named_siblings = not first.name and folder == second.path.removesuffix(b)
    if are_named_siblings and _words(b) - _WORDS_OF_DEFAULTS < _specific_words(a):
        return f"{advice}. If this order is meant, write ./ before one of the paths"
    return ""


def _is_numbered_before(first: str, second: str) -> bool:
    """Returns whether two names first differ in a number, which is lower in `first`.

    A date is no such number, because a copy is often named after its day.
    """
    a_parts, b_parts = (re.split("([0-9]+)", _DATE.sub("-", name)) for name in (first, second))
    for a, b in zip(a_parts, b_parts, strict=False):
        if a != b:
            return a.isdecimal() and b.isdecimal() and int(a) < int(b)
    return False


def _is_more_general(first: str, second: str) -> bool:
    """Returns True for app.yml and app-prod.yml, and for base.yml and prod.yml."""
    return _specific_words(first) < _specific_words(second)


def _specific_words(name: str) -> set[str]:
    return _words(name) - _WORDS_OF_DEFAULTS - _WORDS_OF_EXAMPLES


def _words(name: str) -> set[str]:
    stem = _DATE.sub("-", re.sub(r"\.\w+$", "", name))
    return set(re.findall(r"[^\W_]+", stem.lower()))
