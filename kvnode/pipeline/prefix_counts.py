"""Counts the keys of a prefix for a remark. A missing permission for that stops no command."""

from __future__ import annotations

from contextlib import suppress

from kvnode.base.errors import RequestError
from kvnode.client.client import Client
from kvnode.client.messages import prefix_range
from kvnode.pipeline.recorded_past import RecordedPast


def maybe_count(store: Client | RecordedPast, prefix: bytes, revision: int = 0) -> int | None:
    """Returns the number of keys, or None for an archive and if the cluster refuses."""
    if isinstance(store, Client):
        with suppress(RequestError):
            return store.range(*prefix_range(prefix), revision=revision, count_only=True).count
    return None
