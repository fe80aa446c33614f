"""Shows which memory is freed without the garbage collector."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def no_collection() -> Iterator[None]:
    """Turns the collector off. It counts objects and not bytes, so it may not run for hours."""
    gc.disable()
    try:
        yield
    finally:
        gc.enable()
