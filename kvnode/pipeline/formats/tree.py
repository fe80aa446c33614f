"""The tree of a file of settings: YAML, JSON, TOML, INI, env or properties.

Plain dicts and numbers would not do. A message must name the file and the line of a value, and the
version 1.10 must be stored as it was written, and not as 1.1. So each node has a kind, and a scalar
keeps its author's spelling. A name keeps its slashes. Aliases share nodes, so copy a node before
you change it.
"""

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, NamedTuple

import msgspec

from kvnode.client.recipes import key_types
from kvnode.client.recipes.spellings import YAML_WORDS, Spelling, json_number, spelling_of
from kvnode.pipeline.formats.reading import Allowance, FormatError

VALUES_MAX = 2_000_000
TOO_MANY_VALUES = f"it has more than {VALUES_MAX:,} values; split it, or convert it to JSONL or CSV"
TOO_DEEP = "the document is nested too deeply"
INVALID_ESCAPE = "a \\u escape is not a valid character"
_INT_DIGITS_MAX = 399

Kind = Enum(
    "Kind", "STRING UNTYPED NULL BOOLEAN NUMBER EXPONENT AMBIGUOUS UNQUOTED BINARY JSON LIST MAP"
)
"""A STRING is marked as text, usually by quotes. UNTYPED is text without such a mark, as in env or
in YAML's `host: db`. Parsers disagree on an AMBIGUOUS value: YAML 1.1 reads off as false and 0644
as 420, and YAML 1.2 as a string and as 644. An EXPONENT is a number such as 1e3 in YAML, which
YAML 1.1 reads as a string. An UNQUOTED value is a string for both, or a date, but has a type for
some parsers. JSON is text in that format, such as a row."""
STRING, UNTYPED, NULL, BOOLEAN, NUMBER, EXPONENT, AMBIGUOUS, UNQUOTED, BINARY, JSON, LIST, MAP = (
    Kind
)
TEXTS = STRING, UNTYPED
_KIND_OF_SPELLING = {
    Spelling(key_types.TEXT, in_yaml_1_2=True): STRING,
    Spelling(key_types.NULL, in_yaml_1_2=True): NULL,
    Spelling(key_types.BOOLEAN, in_yaml_1_2=True): BOOLEAN,
    Spelling(key_types.NUMBER, in_yaml_1_2=True): NUMBER,
    Spelling(key_types.BOOLEAN, in_yaml_1_2=False): AMBIGUOUS,
    Spelling(key_types.NUMBER, in_yaml_1_2=False): AMBIGUOUS,
    Spelling(key_types.UNQUOTED, in_yaml_1_2=False): UNQUOTED,
}


class Node(msgspec.Struct, gc=False):
    """A value, and the location of its name.

    value: a dict of nodes for MAP, a list of nodes for LIST, bytes for BINARY, and otherwise the
        text that the author wrote.
    file: the number of its file in the source.
    line, column: from 1. The libraries for JSON and TOML report neither, and a search costs as
        much as parsing. So `line` is 0 there, and `column` is a number for `Parsed.locate`.
    is_document: whether it is the root of a document, from which --json-depth counts.
    has_typed_name: whether its name has a type in YAML, as 80 and on do without quotes.
    has_tag: whether YAML states its type, as with !!null.
    uses: in an env file, the names whose values were put in place of its `${NAME}`.
    """

    kind: Kind
    value: Any
    file: int
    line: int
    column: int = 0
    is_document: bool = False
    has_typed_name: bool = False
    has_tag: bool = False
    uses: tuple[str, ...] = ()


class Input(NamedTuple):
    """A file for a reader of settings.

    syntax_only: the file is for another program, so accept that program's tags and variables.
    inline_comments: in INI, a ; or a # after a space starts a comment.
    """

    text: str
    path: str
    file: int
    allowance: Allowance
    syntax_only: bool = False
    inline_comments: bool = False


class Repeat(NamedTuple):
    """A name that is given twice in the map `entries`, which has the later node."""

    entries: dict[str, Node]
    name: str
    earlier: Node
    later: Node


@dataclass
class Parsed:
    """What a reader of settings returns. It has a root for each document that is not empty."""

    roots: list[Node] = field(default_factory=list)
    invalid: list[FormatError] = field(default_factory=list)
    repeats: list[Repeat] = field(default_factory=list)
    locate: Callable[[int], tuple[int, int]] | None = None
    """Returns the line and the column for the `column` of a node without a line."""

    def put(self, entries: dict[str, Node], name: str, node: Node) -> None:
        """Adds an entry to a map, and notes it if the name is repeated."""
        if name in entries:
            self.repeats.append(Repeat(entries, name, entries[name], node))
        entries[name] = node

    def line_of(self, node: Node) -> int:
        """Returns the line of one of its nodes."""
        return self.locate(node.column)[0] if self.locate else node.line


def kind_of(text: str) -> Kind:
    """Returns the kind of a value without quotes, by the rules of YAML 1.2."""
    if len(text) > len("false") and text[0].isalpha():  # most names and texts need no pattern
        return STRING
    return _KIND_OF_SPELLING[spelling_of(text)]


def children(node: Node) -> list[Node]:
    """Returns the entries of a map, the items of a list, or nothing."""
    return [*node.value.values()] if node.kind is MAP else node.value if node.kind is LIST else []


def below(names: Sequence[str], node: Node) -> Node:
    """Returns a tree that has `node` at the path `names`."""
    for name in reversed(names):
        node = Node(MAP, {name: node}, node.file, node.line, node.column)
    return node


def plain(node: Node, of_json: Callable[[str], Any]) -> Any:
    """Converts a tree to dicts, lists and strings. `of_json` gets the JSON of any other value."""
    kind, value = node.kind, node.value
    if kind is MAP:
        return {
            name: child.value if child.kind in TEXTS else plain(child, of_json)
            for name, child in value.items()
        }
    if kind is NUMBER or kind is EXPONENT:
        return of_json(value if value.isdigit() else json_number(value))
    if kind is LIST:
        return [plain(child, of_json) for child in value]
    if kind is NULL or kind is BOOLEAN:
        return of_json(YAML_WORDS.get(value, "null"))
    if kind is JSON:
        return of_json(value)
    return msgspec.to_builtins(value)  # bytes become base64


def as_json(node: Node) -> bytes:
    """Returns a tree as compact JSON. Errors: UnicodeEncodeError."""
    return msgspec.json.encode(plain(node, msgspec.Raw))


parse_literal: Callable[[str], Any] = json.JSONDecoder(
    # Python refuses very long integers.
    parse_int=lambda digits: int(digits) if len(digits) <= _INT_DIGITS_MAX else float(digits)
).decode
"""Returns the Python value of a text in JSON."""
