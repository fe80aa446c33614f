"""The base of the named payloads in net/frames and net/peers/peer_frames.

Invariant: `decode` returns a payload that has passed its `check`, or raises DecodeError.
"""

from dataclasses import dataclass
from struct import Struct
from typing import ClassVar, Self, dataclass_transform

from kvnode.base.errors import DecodeError


@dataclass_transform()
class Payload:
    """Each subclass is a dataclass whose fields are encoded in order, little-endian.

    `layout` has a `struct` code for each number. A final `*` stands for a last field that holds the
    remaining bytes. For example, "QI*" encodes (1, 2, b"a") as `0100000000000000 02000000 61`.
    """

    numbers: ClassVar[Struct]
    """Code that runs for every request uses this directly, which saves creating an object."""
    _has_rest: ClassVar[bool]

    def __init_subclass__(cls, layout: str) -> None:
        cls.numbers = Struct("<" + layout.removesuffix("*"))
        cls._has_rest = layout.endswith("*")
        dataclass(cls)

    def encode(self) -> bytes:
        values = list(vars(self).values())
        rest = values.pop() if self._has_rest else b""
        return self.numbers.pack(*values) + rest

    @classmethod
    def decode(cls, data: bytes | memoryview) -> Self:
        """The remaining bytes are a slice of `data`. Errors: DecodeError."""
        size = cls.numbers.size
        if len(data) < size or (len(data) > size and not cls._has_rest):
            raise DecodeError(f"{cls.__name__} can't be {len(data)} bytes long")
        values = cls.numbers.unpack_from(data)
        if cls._has_rest:
            values += (data[size:],)
        payload = cls(*values)
        payload.check()
        return payload

    def check(self) -> None:
        """Raises DecodeError if a field has a value that no correct sender uses."""
