"""Raises errors where Python's default truth value, comparison or iteration would be misleading.

By default every object is true, and differs from every value of another type. So `if lock:` would
pass without the lock, and `client.get("a") == b"1"` would be false whatever the key holds.
"""

from collections.abc import AsyncGenerator
from typing import Any, ClassVar

from kvnode.base.errors import CallerError

CLOSED = "the client is closed"
"""The message for any use of a client after `close`."""

_PLAIN_TYPES = str, bytes, bytearray, memoryview, int, float, list, tuple, dict, set, frozenset


def refuse_plain_value(own: object, other: object, part: str) -> None:
    """Raises TypeError if `own` is compared with a built-in value. `part` is what to compare."""
    if isinstance(other, _PLAIN_TYPES):
        raise TypeError(
            f"{type(own).__name__} can't be compared with {type(other).__name__}: compare {part}"
        )


def require_prefix(key: bytes, prefix: bytes) -> None:
    """Raises ValueError for a key that a mirror can't have. A KeyError would lead to a default."""
    if not key.startswith(prefix):
        raise ValueError(
            f"the mirror of {prefix!r} can't have the key {key!r}: "
            "give the whole key, including the prefix"
        )


class WithoutTruth:
    """Makes `if`, `and`, `or` and `not` raise TypeError."""

    __slots__ = ()
    _instead_of_truth: ClassVar[str]

    def __bool__(self) -> bool:
        raise TypeError(
            f"{type(self).__name__} is neither true nor false: {self._instead_of_truth}"
        )


class EndlessIterator:
    """Makes `in` raise TypeError. It would consume the items, and then wait for ever."""

    def __contains__(self, item: object) -> bool:
        raise TypeError("`in` can't search changes that have no end: read them with `for`")


class FiniteStream(AsyncGenerator[Any]):
    """Raises CallerError if a generator is read again after an error or a cancelled wait.

    The generator itself would simply end, so half a snapshot would look like a whole one.
    """

    def __init__(self, parts: AsyncGenerator[Any]) -> None:
        self._parts = parts
        self._is_interrupted = False

    async def asend(self, value: None) -> Any:
        if self._is_interrupted:
            raise CallerError("this stream was interrupted, so it is incomplete: start it again")
        try:
            return await anext(self._parts)
        except BaseException as error:
            self._is_interrupted = not isinstance(error, StopAsyncIteration)
            raise

    async def athrow(self, *error: Any) -> Any:
        return await self._parts.athrow(*error)

    async def aclose(self) -> None:
        await self._parts.aclose()
