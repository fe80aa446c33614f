"""Finds the keys that two files, or two places in one file, both set."""

from collections.abc import Iterable, Iterator, Sequence
from operator import attrgetter

from msgspec.structs import replace

from kvnode.client.recipes.key_codec import Codec
from kvnode.pipeline.errors import Problem
from kvnode.pipeline.formats import detection
from kvnode.pipeline.formats.reading import Allowance
from kvnode.pipeline.formats.tree import Node
from kvnode.pipeline.keys import printable
from kvnode.pipeline.source.contents import Record
from kvnode.pipeline.source.options import ReadOptions
from kvnode.pipeline.source.outline import Outline
from kvnode.pipeline.source.problems import (
    JOIN_LISTS,
    PROBLEM_BYTES,
    SourceFile,
    fatal_at,
    given_twice,
    problem_at,
)


class Duplicates:
    """Chooses between two records of one key for a `Sorter`, and remembers them.

    overridden: with `override`, the numbers of each earlier and later file whose values differ.
    restated: the same for equal values.
    """

    def __init__(self, override: bool, allowance: Allowance) -> None:
        self._override = override
        self._allowance = allowance
        self._layers: dict[int, int] = {}  # by the numbers of files
        self._pairs: list[tuple[Record, Record]] = []
        self.overridden: set[tuple[int, int]] = set()
        self.restated: set[tuple[int, int]] = set()

    def set_layer(self, file: int, layer: int) -> None:
        """Says that a file may override neither itself nor another file of this layer."""
        self._layers[file] = layer

    def choose(self, earlier: Record, later: Record) -> Record:
        """With `override` the later file wins. Otherwise the later record is a problem."""
        layer = self._layers.get(earlier.file)
        if not self._override or (layer is not None and layer == self._layers.get(later.file)):
            self._allowance.owe(PROBLEM_BYTES)
            self._pairs.append((_without_value(earlier), _without_value(later)))
            return earlier
        # Settings are merged first, and get their records after all other files. So the numbers
        # of the files tell which value is later, and the order of arrival does not.
        if earlier.file > later.file:
            earlier, later = later, earlier
        pairs = self.restated if earlier.value == later.value else self.overridden
        pairs.add((earlier.file, later.file))
        return later

    def problems(
        self, lists: Iterable[tuple[bytes, Node]], files: Sequence[SourceFile], remedy: str
    ) -> Iterator[Problem]:
        """Yields a problem for each record that was dropped, and for each repeated list.

        lists: the numbered lists by their keys. The items of two would be mixed, field by field.
        remedy: the usual advice for a key that is given twice.
        """
        first: dict[bytes, Node] = {}
        repeated = []
        for key, node in lists:
            if first.setdefault(key, node) is not node:
                repeated.append(key + b"/")
                what = f"the list {printable(key)}"
                yield fatal_at(files, node, _given_twice(what, first[key], node, JOIN_LISTS, files))
        items = tuple(repeated)
        for earlier, later in self._pairs:
            if later.key.startswith(items):
                continue
            file, advice = files[later.file], remedy
            if file.is_table:
                advice = f"add a field to --key-template, {advice}"
            elif file.format in detection.SETTINGS and earlier.value == later.value == b"[":
                advice = JOIN_LISTS
            reason = _given_twice(f"the key {printable(later.key)}", earlier, later, advice, files)
            yield problem_at(files, later, reason)


def values_at_folders(
    outline: Outline, records: Iterable[Record], files: Sequence[SourceFile], options: ReadOptions
) -> Iterator[Problem]:
    """Refuses `db: off` beside `db: {port: 80}`, of which no reader could build a tree."""
    keys, codec = outline.leaves & outline.folders, options.layout.codec
    values: dict[bytes, Record] = {}
    for record in records if keys else ():
        if record.key in keys:
            values[record.key] = record
        for key in [key for key in values if record.key.startswith(key + b"/")]:
            names = _names(values[key], codec)
            if key in outline.paths and _names(record, codec)[: len(names)] != names:
                continue  # such as /api/users beside /api
            what, advice = f"the name {printable(key)}", options.remove_or_override
            first, second = sorted((values.pop(key), record), key=attrgetter("file"))
            yield fatal_at(files, second, _given_twice(what, first, second, advice, files))


def _names(record: Record, codec: Codec) -> list[bytes]:
    return codec.names(codec.path_of(record.key, record.metadata))


def _given_twice(
    what: str, first: Node | Record, second: Node | Record, advice: str, files: Sequence[SourceFile]
) -> str:
    places = [files[origin.file].place(origin, with_column=True) for origin in (first, second)]
    return given_twice(what, places[0], places[1], advice)


def _without_value(record: Record) -> Record:
    """Keeps only the first byte, which shows a list."""
    return replace(record, value=record.value[:1])
