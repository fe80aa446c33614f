"""Writes the keys of one revision as a JSON document, with the types of `Mirror.nested`.

A program in any language then needs only its JSON parser, and the rules for types exist once.
"""

import logging
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from operator import attrgetter

from kvnode.base.errors import CallerError
from kvnode.base.extras import need
from kvnode.client.recipes.key_codec import Codec, Entry
from kvnode.client.recipes.nested_data import Converter, NestingError, nest
from kvnode.client.results import KeyValue

need("render", "msgspec", "`kvnode render`")

import msgspec  # noqa: E402


def encode_json(entries: Iterable[Entry], codec: Codec) -> bytes:
    """Encodes sorted keys. Numbers keep their digits; bytes are base64. Errors: NestingError."""
    root = nest(entries, codec, Converter(number=msgspec.Raw))
    return msgspec.json.format(msgspec.json.encode(root)) + b"\n"


@dataclass
class TypedJson:
    """Takes the place of a template. `exact` and `lists` are those of `Codec`."""

    exact: bool
    lists: str
    _has_warned: bool = False

    def render(self, prefix: bytes, kvs: Collection[KeyValue]) -> bytes:
        """Returns the file's contents. Errors: CallerError, which names the keys."""
        codec = Codec(prefix, self.exact, self.lists)
        if not self._has_warned and codec.seems_to_lack_exact(kvs):
            self._has_warned = True
            logging.getLogger("kvnode").warning(
                "Warning: values are JSON, so texts keep their quotes; "
                "after an exact import, add --exact"
            )
        try:
            return encode_json(sorted(kvs, key=attrgetter("key")), codec)
        except NestingError as error:
            raise CallerError("\n".join(["JSON can't hold these keys", *error.args])) from None

    def read_again(self) -> TypedJson:
        """Returns itself, because it has no file to read."""
        return self
