"""Finds the stored keys that an import of settings must delete, even without a prune.

Such a *stale key* is one of these:

    a list's former item                                 admins/2, after `admins: [ann, bob]`
    the key that a layer's null names                    debug_password
    a {}, [] or null where the source now has a folder   resources, after `resources: {cpu: 1}`

Any other key that contradicts the source's `Outline` may be someone's data, so the import refuses.
That includes another spelling of one of its settings.
Leased and excluded keys belong to someone else. They stay, and the summary names those in the way.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import chain
from typing import NamedTuple

from kvnode.base.text.long_lists import first_lines
from kvnode.client.messages import prefix_range
from kvnode.client.recipes.key_codec import Codec, Path
from kvnode.client.recipes.key_types import CONTINUED
from kvnode.client.results import KeyValue
from kvnode.pipeline.changes import Change
from kvnode.pipeline.deletion_limits import is_slightly_shorter
from kvnode.pipeline.errors import PipelineError
from kvnode.pipeline.keys import Exclusions, printable
from kvnode.pipeline.planning.list_items import StoredLists, without_padding
from kvnode.pipeline.planning.stored_spellings import other_spellings
from kvnode.pipeline.source.contents import Record
from kvnode.pipeline.source.outline import INDEX, Outline, is_path
from kvnode.pipeline.store_reader import AnyReader

_NO_MAP = "in the source, {} is no map"
_NO_LIST = "in the source, {} is no list"
_OTHER_SPELLING = "the source spells it {}, and programs take both for one setting"
_NO_SUCH_ITEM = "in the source, {} is a list without such an item"


class Leftovers(NamedTuple):
    """The stored keys that the source lacks, but has no place for.

    stale: the sorted keys to delete.
    contradictions: each key that stops the import, with the reason.
    protected: the same for leased and excluded keys, which don't stop it.
    """

    stale: list[bytes]
    contradictions: dict[bytes, str]
    protected: dict[bytes, str]


NO_LEFTOVERS = Leftovers([], {}, {})


def check_contradictions(contradictions: dict[bytes, str], may_prune: bool) -> None:
    """Raises PipelineError if `Leftovers` has any. `may_prune` is whether --prune can be added."""
    if contradictions:
        heading = "stored keys would contradict the source, so that readers could fail; delete them"
        if may_prune:
            heading += ", or add --prune, which deletes all keys that the source lacks"
        pairs = sorted(contradictions.items())
        lines = first_lines(f"the key {printable(key)}: {reason}" for key, reason in pairs)
        raise PipelineError("\n".join([heading, *lines]))


@dataclass(frozen=True)
class LeftoverSearch:
    """Compares the stored keys of a prefix with an outline.

    may_delete: whether stale keys can be deleted. Otherwise they must fit the source.
    """

    outline: Outline
    prefix: bytes
    exclusions: Exclusions
    may_delete: bool
    keeps_metadata: bool

    def find(self, records: Iterable[Record], reader: AnyReader) -> Leftovers:
        """`records` are the source's. Errors: those of `reader`."""
        outline = self.outline
        candidates = {stored.key: stored for stored in _candidates(outline, reader)}
        lists = StoredLists(outline, candidates)
        stale, faults = set(), {}
        for key, stored in candidates.items():
            if outline.has_value(key):
                continue
            if self.may_delete and not self._is_protected(stored) and self._is_stale(stored, lists):
                stale.add(key)
            elif reason := self._contradiction(stored, lists):
                faults[key] = stored, reason

        for stored, setting in other_spellings(outline, self.prefix, reader):
            if stored.key not in stale:
                faults.setdefault(stored.key, (stored, _OTHER_SPELLING.format(printable(setting))))

        if stale or faults:
            for record in records:  # the outline doesn't know the rows of tables
                stale.discard(record.key)
                faults.pop(record.key, None)
        leftovers = Leftovers(sorted(stale), {}, {})
        for key, (stored, reason) in sorted(faults.items()):
            found = leftovers.protected if self._is_protected(stored) else leftovers.contradictions
            found[key] = reason
        return leftovers

    def _is_protected(self, stored: KeyValue) -> bool:
        return bool(stored.lease) or stored.key in self.exclusions

    def _is_stale(self, stored: KeyValue, lists: StoredLists) -> bool:
        key, value, metadata = stored.key, stored.value, stored.metadata
        # Only its metadata tells a bare `resources:` from an empty text.
        is_empty_text = self.keeps_metadata and not (value or metadata)
        return (
            key in self.outline.removed
            or (self.outline.is_placeholder(key, value, metadata) and not is_empty_text)
            or any(item.length is not None for item in lists.items(key, metadata))
        )

    def _contradiction(self, stored: KeyValue, lists: StoredLists) -> str:
        """Returns why a key can't stay beside the source's keys, or "" if it can."""
        outline, key = self.outline, stored.key
        if key in outline.folders:
            return "the source has keys below it"
        items = {item.start: item for item in lists.items(key, stored.metadata)}
        for index in INDEX.finditer(key):
            name = key[: index.start()]
            if name + b"[" in outline.lists and name + b"[" not in items:
                return _NO_SUCH_ITEM.format(printable(name))

        parts, roles = Codec(self.prefix).path_of(key, stored.metadata)
        for end in range(1, len(parts)):
            name = self.prefix + b"/".join(parts[:end])
            item = items.get(name + b"/")
            fits = item is not None and lists.fits(item)
            if name in outline.removed:  # a layer's null removes by the key, whatever the names
                if name in outline.leaves and not fits:
                    return _NO_MAP.format(printable(name))
            elif roles[end] == CONTINUED:  # this slash is only a part of a name
                continue
            elif name in outline.leaves:
                # Only the metadata of api/x can tell `/api: {x: 1}` from the name /api/x.
                if name not in outline.paths or is_path(Path(parts[:end], roles[:end])):
                    return _NO_MAP.format(printable(name))
            elif name in outline.folders:
                if name + b"/" in outline.lists:
                    if not fits:
                        return _NO_SUCH_ITEM.format(printable(name))
                elif item and (item.is_recorded or self._has_unmarked_lists):
                    return _NO_LIST.format(printable(name))
        return ""

    @property
    def _has_unmarked_lists(self) -> bool:
        """Whether readers take any folder with the names 0, 1 and so on for a list."""
        return self.outline.list_form != "json" and not self.keeps_metadata


def count_losses(
    changes: Iterable[Change],
    outline: Outline,
    *,
    is_piped: bool,
    keeps_metadata: bool,
    keeps_values: bool,
) -> int:
    """Returns how many of the deletions count toward the default limit on deletes.

    A list that gets a little shorter is an ordinary edit. But a file may have been cut off before
    the first item or inside one, and a pipe may have broken anywhere.

    keeps_values: whether existing values must stay. A padded item then loses its own to the
        source's if its key changes from l/0 to l/00.
    """
    deletions, stored_keys = [], outline.leaves - outline.removed
    for change in changes:
        if change.value is None:
            deletions.append(change)
            stored_keys.add(change.key)
        elif change.previous is None:
            stored_keys.discard(change.key)
    lists = StoredLists(outline, stored_keys)
    has_items = outline.list_form != "json" and not keeps_values
    rewritten = set(map(without_padding, outline.leaves - outline.removed)) if has_items else set()

    losses = 0
    shortened: Counter[bytes] = Counter()  # the lost keys of each list, by its start
    for deletion in deletions:
        key, metadata = deletion.key, deletion.previous_metadata
        if outline.is_placeholder(key, deletion.previous or b"", metadata):
            continue
        items = [
            item
            for item in (() if is_piped else lists.items(key, metadata))
            if item.length and (item.is_recorded or not keeps_metadata)
        ]
        if ended := [item for item in items if item.is_past_the_end]:
            shortened[ended[0].start] += 1
        elif not (items and without_padding(key) in rewritten):
            losses += 1

    in_order = sorted(stored_keys) if shortened else []
    for start, lost in shortened.items():
        first, end = (bisect_left(in_order, bound) for bound in prefix_range(start))
        if not is_slightly_shorter(lost, list_keys=end - first):
            losses += lost
    return losses


def _candidates(outline: Outline, reader: AnyReader) -> Iterator[KeyValue]:
    """Yields at least the keys that an outline says something about, some of them twice."""
    items = dict(map(prefix_range, outline.lists))
    below = dict(prefix_range(key + sign) for key in outline.leaves for sign in (b"/", b"["))
    below |= {key + b"/0": key + b"/:" for key in outline.folders}  # the colon follows the digits
    # An import needs permission only for its own keys, and for the items of its lists.
    pages = chain(
        reader.pages_around([], items),
        reader.pages_around(sorted(outline.folders | outline.removed), below, skips_denied=True),
    )
    return chain.from_iterable(pages)
