"""The kinds of source: files, another store, and the keys and values of a Python program."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from kvnode.client.client import Client
from kvnode.client.messages import Data, as_bytes, prefix_range
from kvnode.pipeline.collector import Collector
from kvnode.pipeline.files import Files, PathName, read_files
from kvnode.pipeline.keys import Exclusions, as_folder
from kvnode.pipeline.store_reader import StoreReader


@dataclass(frozen=True)
class Store:
    """A source that is a prefix of a store. Leased and excluded keys are left out.

    prefix: where the keys are in that store. By default it is the target's prefix.
    revision: the revision to read, or 0 for the current one.
    """

    client: Client
    prefix: Data | None = None
    revision: int = 0


Source = (
    PathName | Iterable[PathName] | Files | Store | Mapping[Any, Data] | Iterable[tuple[Data, Data]]
)


def read_source(source: Source, exclusions: Exclusions, out: Collector) -> None:
    """Passes all records of a source to `out`."""
    if isinstance(source, Store):
        read_store(source, exclusions, out)
    elif isinstance(source, Files):
        read_files(source, out)
    elif isinstance(source, str | os.PathLike):
        read_files(Files(source), out)
    elif isinstance(source, Data):      # empty bytes would pass for an empty list
        raise TypeError("a source can't be bytes: give a path as a str, or a mapping of keys")
    else:
        _read_items(source.items() if isinstance(source, Mapping) else source, out)


def read_store(store: Store, exclusions: Exclusions, out: Collector) -> int:
    """Passes the keys of a store to `out`, and returns the revision that it read."""
    prefix = out.prefix if store.prefix is None else as_folder(store.prefix)
    reader = StoreReader(store.client, store.revision)
    out.begin("<store>")
    for page in reader.pages(*prefix_range(prefix)):
        for stored in page:
            # Without a prefix to remove, the key /a goes to /new/a, and not to /new//a.
            name = stored.key.removeprefix(prefix or out.prefix[-1:])
            if stored.lease:
                out.contents.leased += 1
            elif not (key := out.prefix + name) or key not in exclusions:
                out.add_key(key, stored.value)
    return reader.revision


def _read_items(items: Iterable[Any], out: Collector) -> None:
    """Reads pairs and paths. In messages, the number of a pair stands for its line."""
    paths = []
    out.begin("<items>")
    for number, item in enumerate(items, 1):
        match item:
            case str() | os.PathLike():
                paths.append(item)
            case (key, value) if isinstance(key, Data) and isinstance(value, Data):
                out.add(as_bytes(key), as_bytes(value), number)
            case (key, value):
                raise TypeError(f"keys and values must be str or bytes, but item {number} has "
                                f"{type(key).__name__} and {type(value).__name__}")
            case _:
                raise TypeError(f"item {number} is neither a path nor a pair of key and value")
    read_files(Files(*paths), out)
