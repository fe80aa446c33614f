"""Finds out whose changes a plan would overwrite or delete.

An import overwrites drift. That may be a fix which someone has put by hand during an incident, so
whoever publishes must see its author and its commit message.
"""

from collections import Counter
from contextlib import suppress

from kvnode.base.limits import PAGE_KEYS_MAX
from kvnode.client.client import Client
from kvnode.client.results import Stamp
from kvnode.pipeline.changes import Overwritten
from kvnode.pipeline.errors import CompactedReadError
from kvnode.pipeline.planning.comparison import Comparison
from kvnode.pipeline.store_reader import StoreReader, despite_compactions

_SMALL_PAGE_KEYS = 128
"""The keys to look up may be far apart, and a larger page would mostly hold the keys between."""


def find_overwritten(comparison: Comparison) -> list[Overwritten]:
    """Returns the revisions that have a stamp, the newest first. It looks up one key of each."""
    summary = comparison.summary
    if not (summary.changed or summary.deleted):
        return []
    first_keys: dict[int, bytes] = {}
    counts: Counter[int] = Counter()
    for page in comparison.changes.pages():
        replaced = [change for change in page if change.previous is not None]
        counts.update([change.mod_revision for change in replaced])
        for change in replaced:
            first_keys.setdefault(change.mod_revision, change.key)
    stamps = read_stamps(comparison, [*first_keys.values()], _SMALL_PAGE_KEYS)
    return [
        Overwritten(revision, stamp, first_keys[revision], counts[revision])
        for revision in sorted(first_keys, reverse=True)
        if (stamp := stamps.get(revision))
    ]


def read_stamps(
    comparison: Comparison, keys: list[bytes], page_keys_max: int = PAGE_KEYS_MAX
) -> dict[int, Stamp | None]:
    """Returns the stamps that some sorted keys had at the comparison, by revision.

    If the compared revision is compacted, it reads the current ones.
    """
    client = comparison.store
    if not isinstance(client, Client):
        return {}

    def read(revision: int = 0) -> dict[int, Stamp | None]:
        reader = StoreReader(
            client, revision, keys_only=True, stamps=True, page_keys_max=page_keys_max
        )
        return {stored.mod_revision: stored.stamp for stored in reader.find(keys).values()}

    with suppress(CompactedReadError):
        return read(comparison.revision)
    return despite_compactions(read)
