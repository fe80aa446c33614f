"""The copy of a mirror: a mapping of bytes to bytes, in which a str stands for its UTF-8.

Keys are bytes, so in a plain dict, `get("/a")` would silently miss b"/a".
"""

from __future__ import annotations

from collections.abc import (
    ItemsView,
    Iterable,
    Iterator,
    KeysView,
    Mapping,
    MutableMapping,
    Set,
    ValuesView,
)
from typing import Any

from kvnode.base.text.short_repr import short_repr
from kvnode.client.messages import Data, as_bytes
from kvnode.client.misuse import require_prefix


def _encoded(item: Any) -> Any:
    """Encodes a str, or each str in a pair. Anything else stays, and so matches nothing."""
    if isinstance(item, tuple):
        return tuple(map(_encoded, item))
    return item.encode() if isinstance(item, str) else item


class _EncodingSet(Set[Any]):
    """`Set` derives all its operators from these methods and from `in`."""

    @classmethod
    def _from_iterable(cls, items: Iterable[Any]) -> set[Any]:
        return set(map(_encoded, items))

    def __le__(self, other: Set[Any]) -> bool:
        return super().__le__(self._from_iterable(other))

    def __sub__(self, other: Iterable[Any]) -> set[Any]:
        return set(self) - self._from_iterable(other)


class _ShortView(Iterable[Any]):
    """The standard views print their whole mapping."""

    def __repr__(self) -> str:
        return short_repr(list(self))


class _Keys(_ShortView, _EncodingSet, KeysView[bytes]):
    def __contains__(self, key: object) -> bool:
        return super().__contains__(_encoded(key))


class _Items(_ShortView, _EncodingSet, ItemsView[bytes, bytes]):
    def __contains__(self, item: object) -> bool:
        return super().__contains__(_encoded(item))


class _Values(_ShortView, ValuesView[bytes]):
    def __contains__(self, value: Any) -> bool:
        return super().__contains__(as_bytes(value))


# With Data as the type of keys, type checkers would refuse `sorted`. With bytes, `get("/a")`.
class BytesDict(MutableMapping[Any, bytes]):
    """Like a dict of bytes to bytes, but it treats a str as its UTF-8 encoding.

    Errors: TypeError for a key or a value that is neither bytes nor a str. ValueError for looking
    up a key without the mirror's `prefix`, unless other keys were assigned or merged in.
    """

    def __init__(self, contents: dict[bytes, bytes], prefix: bytes = b"") -> None:
        self._contents = contents
        self._prefix = prefix

    def __getitem__(self, key: Data) -> bytes:
        whole = as_bytes(key)
        require_prefix(whole, self._prefix)
        return self._contents[whole]

    def __setitem__(self, key: Data, value: Data) -> None:
        whole = as_bytes(key)
        self._contents[whole] = as_bytes(value)
        if not whole.startswith(self._prefix):
            self._prefix = b""

    def __delitem__(self, key: Data) -> None:
        del self._contents[as_bytes(key)]

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._contents)

    def __len__(self) -> int:
        return len(self._contents)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Mapping):
            return NotImplemented
        return self._contents == dict(map(_encoded, other.items()))

    def __or__(self, other: Mapping[Any, Any]) -> BytesDict:
        merged = BytesDict(self._contents.copy())
        merged.update(other.items())
        return merged

    def __ror__(self, other: Mapping[Any, Any]) -> BytesDict:
        return BytesDict({}) | other | self

    def __repr__(self) -> str:
        return short_repr(self._contents)

    def copy(self) -> BytesDict:
        """Returns an independent copy."""
        return BytesDict(self._contents.copy(), self._prefix)

    __copy__ = copy

    def keys(self) -> KeysView[bytes]:
        """Returns a view of the keys."""
        return _Keys(self._contents)

    def items(self) -> ItemsView[bytes, bytes]:
        """Returns a view of the (key, value) pairs."""
        return _Items(self._contents)

    def values(self) -> ValuesView[bytes]:
        """Returns a view of the values."""
        return _Values(self._contents)
