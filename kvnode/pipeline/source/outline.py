"""The *outline* of settings: what they state about each name, apart from its value.

`db: {port: 80}` states more than the key db/port. It also says that db is a map, and that db/port
is none. A stored key db or db/port/tcp would contradict that, and no reader could build a tree.
Likewise, `admins: [ann]` says that there is no second admin.

Tables, JSONL and dumps have no tree, and so no outline.
"""

import re
from collections import defaultdict
from collections.abc import Collection, Sequence

import msgspec

from kvnode.client.recipes.key_codec import Path
from kvnode.client.recipes.key_types import CONTINUED, NAME, NULL, ROOTED, TEXT, key_type
from kvnode.client.recipes.spellings import spelling_of

INDEX = re.compile(rb"\[([0-9]{1,9})\]")
"""Spring writes a list as the names origins[0], origins[1] and so on."""


class Outline(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Saved plans contain it. All keys are whole keys.

    leaves: the keys below which there is nothing, because they have a value or are removed.
    paths: the leaves whose names are paths or URLs. /api is not the parent of the name /api/users.
    folders: the keys of the maps and lists whose entries have keys of their own.
    lists: the number of items of each list, by what precedes their numbers: admins/ or origins[.
        A null counts as an empty list, because `admins:` is what remains of one without its items.
    removed: the keys that a layer's null names.
    empty_map: the value of an empty map.
    list_form: one of the codec's LIST_FORMS.
    """

    leaves: set[bytes] = set()
    paths: set[bytes] = set()
    folders: set[bytes] = set()
    lists: dict[bytes, int] = {}
    removed: set[bytes] = set()
    empty_map: bytes = b"{}"
    list_form: str = "json"

    def __bool__(self) -> bool:
        """Whether it states anything."""
        return bool(self.leaves or self.folders or self.lists or self.removed)

    def has_value(self, key: bytes) -> bool:
        """Returns whether the settings give this key a value."""
        return key in self.leaves and key not in self.removed

    def list_length(self, start: bytes) -> int | None:
        """Returns the length of the list whose numbers follow `start`, or None if there is none."""
        has_replaced_indexes = start.endswith(b"[") and start[:-1] in self.leaves
        return self.lists.get(start, 0 if has_replaced_indexes else None)

    def is_placeholder(self, key: bytes, value: bytes, metadata: bytes) -> bool:
        """Returns whether a stored key is a {}, [] or null, where the source has a folder."""
        if key not in self.folders or key_type(metadata).kind == TEXT:
            return False
        is_null = spelling_of(value.decode(errors="replace")).kind == NULL
        return is_null or value in (b"{}", b"[]", self.empty_map)


def union(outlines: Sequence[Outline]) -> Outline:
    """Returns what all outlines state. They must have the same options."""
    if len(outlines) < 2:
        return outlines[0] if outlines else Outline()
    whole = Outline(empty_map=outlines[0].empty_map, list_form=outlines[0].list_form)
    for outline in outlines:
        whole.leaves.update(outline.leaves)
        whole.paths.update(outline.paths)
        whole.folders.update(outline.folders)
        whole.removed.update(outline.removed)
        for start, length in outline.lists.items():
            whole.lists[start] = max(length, whole.lists.get(start, 0))
    return whole


def is_path(path: Path) -> bool:
    """Returns whether the last name is a path or a URL, such as /api, or is the prefix."""
    if not path.parts:
        return True
    if path.roles[-1] == NAME:  # the usual name, which has no slash
        return not path.parts[-1]
    start = len(path.roles.rstrip(CONTINUED)) - 1
    return path.roles[start] == ROOTED or b"" in path.parts[start:]


def indexed_lists(names: Collection[bytes]) -> dict[bytes, int]:
    """Returns {origins: 2} for origins[0] and origins[1]. Indexes with a gap are no list."""
    if b"[" not in b"".join(names):  # far faster than the pattern
        return {}
    indexes = defaultdict(set)
    for name in names:
        for index in INDEX.finditer(name):
            indexes[name[: index.start()]].add(int(index[1]))
    return {name: len(found) for name, found in indexes.items() if max(found) == len(found) - 1}
