"""Writes keys as a YAML or JSON document that reads back the same.

Quotes are the hard part, because YAML parsers disagree on values without them. For PyYAML, n is a
string, and for Go's parser it can be false. So a text gets quotes if one of them would give it a
type.
"""

import re
from collections.abc import Iterable

import yaml

from kvnode.client.recipes.key_codec import Codec, Entry
from kvnode.client.recipes.nested_data import Converter, nest
from kvnode.pipeline.formats.tree import STRING, kind_of
from kvnode.pipeline.formats.yaml_files import ODD_SPACE_AS_SYNTAX
from kvnode.sidecar.typed_json import encode_json

_TYPED_FOR_RUBY = re.compile(
    r"null|true|false|:.*|[-+]?(?:0[xb][0-9a-f_,]++|\.e[-+][0-9]++)", re.IGNORECASE | re.DOTALL
)
"""Ruby also reads nULL as nil, :a as a symbol, and 0x1,F as a number."""


class _Unquoted(str):
    """A name or a value that gets no quotes, so each parser reads it as it read the source."""


class _Number(str):
    """The JSON of a number that must be a number for every parser."""


class _Dumper(yaml.CSafeDumper):
    def represent_text(self, text: str) -> yaml.Node:
        """PyYAML would leave 1e3, n and :a without quotes, but other parsers give them types."""
        is_typed = kind_of(text) is not STRING or _TYPED_FOR_RUBY.fullmatch(text)
        style = "'" if is_typed or ODD_SPACE_AS_SYNTAX.search(text) else None
        return self.represent_scalar("tag:yaml.org,2002:str", text, style)

    def represent_literal(self, literal: _Unquoted) -> yaml.Node:
        text = str(literal)
        as_unquoted = (True, False)  # PyYAML's pair: without quotes, with quotes
        tag = self.resolve(yaml.ScalarNode, text, as_unquoted)
        return self.represent_scalar(tag, text)

    def represent_number(self, number: _Number) -> yaml.Node:
        """YAML 1.1 takes 1e3 for text, so the emitter writes the tag before such a number."""
        kind = "int" if number.lstrip("-").isdigit() else "float"
        return self.represent_scalar(f"tag:yaml.org,2002:{kind}", str(number))


_Dumper.add_representer(_Number, _Dumper.represent_number)
_Dumper.add_representer(str, _Dumper.represent_text)
_Dumper.add_representer(_Unquoted, _Dumper.represent_literal)


def encode_document(entries: Iterable[Entry], codec: Codec, format: str) -> bytes:
    """Encodes sorted keys. Errors: NestingError."""
    if format == "json":
        return encode_json(entries, codec)
    root = nest(entries, codec, Converter(_Number, _Unquoted))
    return yaml.dump(root, Dumper=_Dumper, allow_unicode=True, encoding="utf-8", sort_keys=False)
