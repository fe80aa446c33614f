"""Writes protobuf's wire format, for code that starts faster without the protobuf library.

`decode_fields` in `_core/codec/messages` reads it, and `MessageType.read` names the result:

    grant = MessageType(TTL=1, ID=2)
    data = grant.encode(TTL=60)
    grant.read(decode_fields(data)).integer("TTL")      # 60
"""

from collections.abc import Iterable, Sequence

_VARINT = 0
_BYTES = 2
_UINT64 = (1 << 64) - 1


def encode_varint(number: int) -> bytes:
    """Encodes an unsigned number below 2**64 in 1 to 10 bytes, lowest 7 bits first."""
    if number <= 0x7F:  # most tags and lengths
        return number.to_bytes()
    out = bytearray()
    while number > 0x7F:
        out.append(number & 0x7F | 0x80)
        number >>= 7
    out.append(number)
    return bytes(out)


def encode_fields(fields: Iterable[tuple[int, int | bytes | str]]) -> bytes:
    """Encodes (field number, value) pairs in order. Zero and empty values are written too."""
    out = bytearray()
    for number, value in fields:
        if isinstance(value, int):
            out += encode_varint(number << 3 | _VARINT) + encode_varint(value)
        else:
            data = value.encode() if isinstance(value, str) else value
            out += encode_varint(number << 3 | _BYTES) + encode_varint(len(data)) + data
    return bytes(out)


class MessageType:
    """The names and numbers of a message's fields. `base/wire/protos` has those of etcd's API."""

    def __init__(self, /, **numbers: int) -> None:
        self.numbers = numbers

    def encode(self, /, **values: int | bytes | str | Sequence[int | bytes | str] | None) -> bytes:
        """Encodes fields in the order of the arguments. Errors: KeyError for an unknown name.

        A nested message is passed encoded, and a repeated field as a list. None, zero and empty
        values are left out, except in a list. So `[b""]` sends a nested message without fields.
        """
        fields: list[tuple[int, int | bytes | str]] = []
        for name, value in values.items():
            number = self.numbers[name]
            if not value:
                continue
            if isinstance(value, int):
                fields.append((number, value & _UINT64))  # negative ones in two's complement
            elif isinstance(value, (bytes, str)):
                fields.append((number, value))
            else:
                fields += [(number, item) for item in value]
        return encode_fields(fields)

    def read(self, fields: Iterable[tuple[int, int | bytes]]) -> NamedFields:
        """Gives access by name to the (number, value) pairs from `decode_fields`."""
        return NamedFields(self.numbers, fields)


class NamedFields:
    """A decoded message. Errors: KeyError for a name that its type does not have.

    As in protobuf, an absent field is 0 or empty, the last of several values counts, and a value
    of the wrong type is skipped. `string` reads bytes, a text or an encoded message.
    """

    def __init__(self, numbers: dict[str, int], fields: Iterable[tuple[int, int | bytes]]) -> None:
        self._numbers = numbers
        self._integers: dict[int, list[int]] = {}
        self._strings: dict[int, list[bytes]] = {}
        for number, value in fields:
            if isinstance(value, int):
                self._integers.setdefault(number, []).append(value)
            else:
                self._strings.setdefault(number, []).append(value)

    def integer(self, name: str) -> int:
        """Returns the value of a number, a boolean or an enum."""
        values = self.integers(name)
        return values[-1] if values else 0

    def string(self, name: str) -> bytes:
        """Returns the value of any other field."""
        values = self.strings(name)
        return values[-1] if values else b""

    def integers(self, name: str) -> list[int]:
        """Returns the values of a repeated field that is not packed."""
        return self._integers.get(self._numbers[name], [])

    def strings(self, name: str) -> list[bytes]:
        """Returns the values of a repeated field."""
        return self._strings.get(self._numbers[name], [])
