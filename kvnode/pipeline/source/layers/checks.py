"""Refuses layers that would not override what their author meant them to."""

import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from pathlib import PurePath

from kvnode.client.recipes.key_codec import Path
from kvnode.pipeline.errors import Problem
from kvnode.pipeline.formats.reading import FormatError
from kvnode.pipeline.formats.tree import NULL
from kvnode.pipeline.formats.tree_keys import Layout
from kvnode.pipeline.keys import printable
from kvnode.pipeline.source.contents import Record
from kvnode.pipeline.source.layers.levels import Entry
from kvnode.pipeline.source.layers.merging import Layer, Merged, Parts
from kvnode.pipeline.source.options import OPTIONS_FILE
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
    layers = [layer.values for layer in merged.layers]
    spellings = [[setting_of(b"/".join(entry.path.parts)) for entry in layer] for layer in layers]
    for number, of_layer in reversed([*enumerate(spellings)]):
        first_layers |= dict.fromkeys(of_layer, number)
    if not may_be_alike(first_layers):
        return
    stored: dict[Reading, tuple[bytes, Entry]] = {}  # the first that remains
    for spelling, entry in zip(chain(*spellings), chain(*layers), strict=True):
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


def check_named_files(merged: Merged, files: Sequence[SourceFile]) -> Iterator[Problem]:
    """Refuses a named file that seems to be meant for the settings of a folder's file.

    Only a folder's files have their names in their keys. So with the layers base/ and prod/web.yml,
    the second one's `password` would stand beside web/password, and not replace it.
    """
    named = [layer for layer in merged.layers if not files[layer.file].name]
    if not named:
        return
    by_stem: dict[str, Layer] = {}
    by_path: dict[bytes, Layer] = {}  # by each path that it sets, without its file's name
    for layer in filter(lambda layer: layer.place, merged.layers):
        by_stem.setdefault(PurePath(files[layer.file].path).stem, layer)
        for entry in layer.values:
            parts = entry.path.parts[len(layer.place) :]
            by_path |= {_dotted(parts[:end]): layer for end in range(1, len(parts) + 1)}
    for layer in named:
        file = files[layer.file]
        paths = [entry.path.parts for entry in layer.values]
        other = by_stem.get(PurePath(file.path).stem)
        if not other or any(parts[: len(other.place)] == other.place for parts in paths):
            other = next((by_path[path] for path in map(_dotted, paths) if path in by_path), None)
        if other:
            reason = (
                f"its keys would not meet those of {files[other.file].path}, which start with "
                f"{printable(b'/'.join(other.place))}/, because only a folder's files have their "
                "names in their keys; name its folder instead, or leave all names out with "
                f"`file-names: false` in {OPTIONS_FILE}"
            )
            yield file.fatal(FormatError(0, reason))


def _dotted(parts: Parts) -> bytes:
    """Returns a path as a properties file writes it, so that `db.pw` meets `db: {pw: x}`."""
    return setting_of(b".".join(parts))


def check_references(
    merged: Merged, records: Iterable[Record], layout: Layout, files: Sequence[SourceFile]
) -> Iterator[Problem]:
    """Refuses a layer that changes HOST, while an earlier `URL=pg://${HOST}/shop` remains.

    records: those that remain after the merge.
    """
    references = [*chain.from_iterable(_references(layer, layout) for layer in merged.layers)]
    key_of = layout.codec.key
    keys = {key_of(entry.path) for pair in references for entry in pair}
    remaining = {record.key: record for record in (records if keys else ()) if record.key in keys}
    for user, used in references:
        own, final = remaining.get(key_of(user.path)), remaining.get(key_of(used.path))
        if not own or own.file != user.node.file:
            continue
        if final is None or final.value != layout.encode(*used)[1]:
            name, user_name = printable(used.path.parts[-1]), printable(user.path.parts[-1])
            layer = files[final.file].place(final) if final else "a later layer"
            reason = (
                f"{user_name} would keep this file's value of {name}, which {layer} changes; "
                f"set {user_name} in that layer too"
            )
            yield fatal_at(files, user.node, reason)


def _references(layer: Layer, layout: Layout) -> Iterator[tuple[Entry, Entry]]:
    """Yields each value of an env file together with each one that it has used."""
    users = [entry for entry in layer.values if entry.node.uses]
    by_parts = {entry.path.parts: entry for entry in layer.values} if users else {}
    for user in users:
        for name in user.node.uses:
            yield user, by_parts[layout.codec.child(Path(layer.place), name.encode()).parts]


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
    if first.name and first.stem == second.stem and first.profile != second.profile:
        return ""  # --documents has put them in order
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
