"""Saves the time that Python spends searching for reference cycles where there are few."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager

_OBJECTS_PER_COLLECTION = 1_000_000


@contextmanager
def rare_garbage_collection() -> Iterator[None]:
    """For a block that builds many lasting objects, such as records, trees or imported modules.

    By default, searching them takes up to a quarter of the time. The setting holds for the whole
    process, so only commands may use this.
    """
    thresholds = gc.get_threshold()
    gc.set_threshold(_OBJECTS_PER_COLLECTION)
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)
