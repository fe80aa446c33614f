"""Finds the stored keys that an import of settings must delete, even without a prune.

Such a key is *stale*. It is one of these:

    a list's former item                                 admins/2, after `admins: [ann, bob]`
    the key that a layer's null names                    debug_password
    a {}, [] or null where the source now has a folder   resources, after `resources: {cpu: 1}`

Any other key that contradicts the source's `Outline` may be someone's data, so the import refuses.
Leased and excluded keys belong to someone else, and are left alone.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain
from typing import NamedTuple

from kvnode.base.text.long_lists import first_lines
from kvnode.client.messages import prefix_range
from kvnode.client.recipes.key_types import ITEM, key_type
from kvnode.client.results import KeyValue
from kvnode.pipeline.changes import Change
from kvnode.pipeline.errors import PipelineError
from kvnode.pipeline.keys import Exclusions, printable
from kvnode.pipeline.source.contents import Record
from kvnode.pipeline.source.outline import INDEX, Outline
from kvnode.pipeline.store_reader import AnyReader


class Leftovers(NamedTuple):
    """The sorted keys to delete, and each contradicting key with the name that it contradicts."""

    stale: list[bytes]
    contradictions: dict[bytes, bytes]


NO_LEFTOVERS = Leftovers([], {})


def check_contradictions(contradictions: dict[bytes, bytes]) -> None:
    """Raises PipelineError if `Leftovers` has any."""
    if contradictions:
        heading = (
            "stored keys would contradict the source, so that no reader could build its tree; "
            "delete them, or add --prune, which deletes all keys that the source lacks"
        )
        lines = first_lines(_describe(key, name) for key, name in sorted(contradictions.items()))
        raise PipelineError("\n".join([heading, *lines]))


def find_leftovers(
    outline: Outline,
    records: Iterable[Record],
    prefix: bytes,
    exclusions: Exclusions,
    reader: AnyReader,
    *,
    may_delete: bool,
    keeps_metadata: bool,
) -> Leftovers:
    """Reads the keys at and below the names of an outline. Errors: those of `reader`."""
    stale, contradictions = set(), {}
    for stored in _candidates(outline, reader):
        key = stored.key
        if stored.lease or key in exclusions:
            continue
        # Only its metadata tells a bare `resources:` from an empty text.
        is_empty_text = keeps_metadata and not (stored.value or stored.metadata)
        is_item = outline.list_length(key) is not None
        is_placeholder = outline.is_placeholder(key, stored.value, stored.metadata)
        is_stale = is_item or key in outline.removed or (is_placeholder and not is_empty_text)
        if is_stale and may_delete:
            stale.add(key)
        elif name := outline.contradicted_name(key, stored.metadata, prefix):
            # A former item that must stay still fits its list, unless that has become a value.
            has_value = name in outline.leaves and name not in outline.removed
            if has_value or name == key or not is_item:
                contradictions[key] = name
    if stale or contradictions:
        for record in records:
            stale.discard(record.key)
            contradictions.pop(record.key, None)
    return Leftovers(sorted(stale), contradictions)


def loses_data(deletion: Change, outline: Outline, is_piped: bool, keeps_metadata: bool) -> bool:
    """Returns whether a deletion counts toward the limit on deletes.

    A list that only gets shorter is an ordinary edit. But a file may have been cut off before the
    first item, and a pipe may have broken after any. And the key must have been an item: otherwise
    `users: [x]` with numbered lists could delete users/1001 and all its like, past any limit.
    """
    if outline.is_placeholder(deletion.key, deletion.previous or b"", deletion.previous_metadata):
        return False
    was_item = (
        not keeps_metadata
        or ITEM in key_type(deletion.previous_metadata).levels
        or INDEX.search(deletion.key)
    )
    return is_piped or not (was_item and outline.list_length(deletion.key))


def _candidates(outline: Outline, reader: AnyReader) -> Iterator[KeyValue]:
    """Yields at least the keys that an outline says something about, some of them twice."""
    items = dict(map(prefix_range, outline.lists))
    below = dict(prefix_range(key + sign) for key in outline.leaves for sign in (b"/", b"["))
    # An import needs permission only for its own keys, and for the items of its lists.
    pages = chain(
        reader.pages_around([], items),
        reader.pages_around(sorted(outline.folders | outline.removed), below, skips_denied=True),
    )
    return chain.from_iterable(pages)


def _describe(key: bytes, name: bytes) -> str:
    if key == name:
        return f"the key {printable(key)}: the source has keys below it"
    return f"the key {printable(key)}: in the source, {printable(name)} is no map"
