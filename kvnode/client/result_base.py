"""The base class of the client's results, and how it decodes them.

The compiled decoder works from the annotations alone. Fields are numbered from 1 in order, except
those that the class lists in `numbers`. `Unsigned` is a uint64, a Literal is an enum numbered from
0, and a union of classes is a message that holds one of them.
"""

import sys
from collections import ChainMap
from typing import Any, ClassVar, Self, dataclass_transform

from kvnode.base.text.short_repr import fields_repr
from kvnode.base.wire.protobuf_wire import MessageType
from kvnode.client.misuse import refuse_plain_value
from kvnode.client.result_codec import KINDS, ResultDecoder


class _Slots(type):
    """Creates a class's slots from its annotations. Inherited fields come first."""

    def __new__(
        cls,
        name: str,
        bases: tuple[type, ...],
        namespace: dict[str, Any],
        numbers: dict[str, int] | None = None,
    ) -> Any:
        own = {
            name: text
            for name, text in namespace.get("__annotations__", {}).items()
            if not text.startswith("ClassVar")
        }
        namespace["__slots__"] = tuple(own)
        if bases:  # it must not inherit the compiled decoder of its base
            namespace["decode"] = vars(Result)["decode"]
        new: Any = super().__new__(cls, name, bases, namespace)
        new._types = getattr(new, "_types", {}) | own
        by_position = {field: number for number, field in enumerate(new._types, 1)}
        new._message_type = MessageType(**(by_position | (numbers or {})))
        return new


@dataclass_transform(kw_only_default=True)
class Result(metaclass=_Slots):
    """The base class of results, which compare and print by their fields.

    Results that report a yes-or-no answer or a list define their own truth value. All others are
    always true.
    """

    _types: ClassVar[dict[str, str]]
    _message_type: ClassVar[MessageType]
    _decoder: ClassVar[ResultDecoder]

    def __init__(self, **fields: Any) -> None:
        for name in self._types:
            setattr(self, name, fields[name])

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Decodes the wire format. Errors: DecodeError."""
        decoders: dict[type[Result], ResultDecoder] = {}
        decoder = _decoder_of(cls, decoders)
        # Other threads see only finished decoders. Later calls go straight to the compiled code.
        for result_type, finished in decoders.items():
            result_type._decoder = finished
            result_type.decode = finished.decode  # type: ignore[method-assign]
        return decoder.decode(data)  # type: ignore[no-any-return]

    def __eq__(self, other: object) -> bool:
        if type(other) is not type(self):
            refuse_plain_value(self, other, f"one of its fields ({', '.join(self._types)})")
            return NotImplemented
        return all(getattr(self, name) == getattr(other, name) for name in self._types)

    __hash__ = None  # type: ignore[assignment]

    def __getstate__(self) -> object:
        return super().__getstate__()  # the oldest pickle protocols refuse the inherited method

    def __repr__(self) -> str:
        return fields_repr(self, self._types)


def encode(result: Result) -> bytes:
    """Returns a result as etcd's protobuf message, without kvnode's own fields."""
    return _decoder_of(type(result), {}).encode(result)


# --- the decoder's table --------------------------------------------------------------------------


def _decoder_of(cls: type[Result], unfinished: dict[type[Result], ResultDecoder]) -> ResultDecoder:
    """Returns the class's decoder. New decoders are added to `unfinished`."""
    decoder = cls.__dict__.get("_decoder") or unfinished.get(cls)
    if decoder is None:
        # Register it before its fields, because a TxnResult can hold another.
        decoder = unfinished[cls] = ResultDecoder(cls)
        for name, text in cls._types.items():
            many = text.startswith("list[")
            if many:
                text = text.removeprefix("list[").removesuffix("]")
            optional = text.endswith(" | None")
            kind, detail = _kind_of(cls, text.removesuffix(" | None"), unfinished)
            decoder.add(name, cls._message_type.numbers[name], kind, detail, many, optional)
    return decoder


def _kind_of(
    cls: type[Result], text: str, unfinished: dict[type[Result], ResultDecoder]
) -> tuple[int, Any]:
    if text in KINDS:
        return KINDS[text], None
    if text.startswith("Literal"):
        return KINDS["choice"], tuple(text.split("'")[1::2])  # Python stores single quotes
    # An inherited field names its type as the module of the base class does.
    annotation = ChainMap(*(vars(sys.modules[base.__module__]) for base in cls.__mro__))[text]
    if isinstance(annotation, type):
        return KINDS["message"], _decoder_of(annotation, unfinished)
    return KINDS["one of"], tuple(_decoder_of(option, unfinished) for option in annotation.__args__)
