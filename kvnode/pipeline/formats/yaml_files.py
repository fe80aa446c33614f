"""Reads YAML from libyaml's events.

PyYAML's composer refuses an anchor that is defined again, and its compiled one crashes on deep
nesting. Some valid YAML is refused here, because its author meant text: `password: &Abc123` is an
anchor for an empty value.
"""

import base64
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import yaml

from kvnode.client.recipes.spellings import has_exponent, json_number
from kvnode.pipeline.formats import tree
from kvnode.pipeline.formats.reading import FormatError, line_at
from kvnode.pipeline.formats.tree import LIST, MAP, NULL, STRING, Input, Node, Parsed, kind_of

# PyYAML's stubs make each field of an event optional, so the events are used without their types.
_events: Any = yaml
_STANDARD_TAG = "tag:yaml.org,2002:"
_TYPED_TAGS = {"int", "float", "bool", "null"}
_OTHER_TAGS = {"str", "binary", "timestamp", "merge", "value", "map", "seq", "set", "omap", "pairs"}
_ADVICE_FOR_TAGS = {
    "!reset": "in place of Compose's !reset, write null in a layer of --override",
    "!override": "remove the tag: a layer replaces a list anyway, and null removes a map's key",
    "!vault": "Ansible Vault has encrypted this value, so decrypt it first",
}
# libyaml compares each %TAG directive with all others, and copies its prefix for each use.
_TAG_DIRECTIVE = re.compile(r"%TAG[ \t]+![\w!-]*[ \t]+[!-~]*")
_DIRECTIVES_MAX = 100
_DIRECTIVE_BYTES_MAX = 200
_ODD_SPACE = "[\xa0\u1680\u2000-\u200b\u202f\u205f\u3000\ufeff]"
ODD_SPACE_AS_SYNTAX = re.compile(f"(?:^(?: *+-)?|[: ])({_ODD_SPACE})|({_ODD_SPACE})(?:#|$)")
"""Finds a space that looks like a separator, but is a part of a value without quotes."""
# libyaml skips a byte order mark before a line's content, but counts it as a column.
_INDENTING_BOM = re.compile("\n\ufeff[ \t]*+[^#\r\n]")
_NODE_BYTES = 64  # what an alias is charged for each node, besides its text
_DEPTH_MAX = 150


def parse(source: Input) -> Parsed:
    """Errors: FormatError."""
    text = source.text
    directives = set(_TAG_DIRECTIVE.findall(text))
    if len(directives) > _DIRECTIVES_MAX or any(len(d) > _DIRECTIVE_BYTES_MAX for d in directives):
        raise FormatError(1, "not YAML: the %TAG directives are too many or too long")
    if not source.syntax_only and (bom := _INDENTING_BOM.search(text)):
        raise _odd_space(line_at(text, bom.end()), "\ufeff")
    try:
        return _Parser(source).documents()
    except yaml.reader.ReaderError as error:
        line = text.encode().count(b"\n", 0, error.position) + 1
        raise FormatError(line, f"not YAML: {error.reason}") from None
    except yaml.MarkedYAMLError as error:
        raise _explain(text, error) from None


def _explain(text: str, error: Any) -> FormatError:
    """libyaml names no character, and often notices a wrong one only in the next line."""
    last = error.problem_mark.line + 1
    for line, content in enumerate(
        text.split("\n", last)[max(0, last - 2) : last], max(1, last - 1)
    ):
        if odd := ODD_SPACE_AS_SYNTAX.search(content):
            return _odd_space(line, odd[1] or odd[2])
    reason = ", ".join(filter(None, (error.context, error.problem)))
    found = text[error.problem_mark.index :][:1]
    if found == "\t":
        reason = "it is indented with a tab; use spaces"
    elif re.search("anchor|alias|tag|start any token", reason):
        reason += "; put a value that starts with a sign such as & * ! % @ in quotes"
    return FormatError(last, f"not YAML: {reason}")


def _odd_space(line: int, space: str) -> FormatError:
    return FormatError(
        line,
        f"the invisible character U+{ord(space):04X} is no space in YAML; "
        "use plain spaces, or put the text in quotes",
    )


@dataclass(slots=True)
class _Anchor:
    """The node that an anchor names. `node` is None until it has ended."""

    node: Node | None = None
    expanded_bytes: int = 0


class _Parser:
    def __init__(self, source: Input) -> None:
        self._source = source
        self._file = source.file
        self._is_strict = not source.syntax_only
        self._next: Callable[[], Any] = yaml.CBaseLoader(source.text).get_event
        self._parsed = Parsed()
        self._anchors: dict[str, _Anchor] = {}
        self._unused_empty_anchors: dict[str, int] = {}  # the line of each
        self._values = 0
        self._bytes = 0  # of all nodes so far, with aliases expanded

    def documents(self) -> Parsed:
        while event := self._next():
            if type(event) is _events.DocumentStartEvent:
                self._anchors.clear()
                event = self._next()
                root = self._build(event, event.start_mark, depth=0)
                if root.kind is not NULL:
                    self._parsed.roots.append(root)
                if self._is_strict and (lines := self._unused_empty_anchors.values()):
                    reason = "an anchor without a value; put a value that starts with & in quotes"
                    raise FormatError(min(lines), reason)
        return self._parsed

    def _build(self, event: Any, mark: Any, depth: int) -> Node:
        """Returns the node that starts with `event`. `mark` is the location of its name."""
        node = Node(STRING, "", self._file, mark.line + 1, mark.column + 1)
        if type(event) is _events.AliasEvent:
            target = self._alias(event.anchor, event.start_mark.line + 1)
            node.kind, node.value = target.kind, target.value
            return node
        start = self._bytes
        self._bytes += _NODE_BYTES
        if event.anchor:
            anchor = self._anchors[event.anchor] = _Anchor()  # a child may replace it
        if type(event) is _events.ScalarEvent:
            text = node.value = event.value
            self._bytes += len(text)
            if not event.style:
                node.kind = kind_of(text)
                if node.kind is STRING:
                    node.kind = tree.UNTYPED
                elif node.kind is tree.NUMBER and has_exponent(text):
                    node.kind = tree.EXPONENT
                if not text.isascii():
                    self._check_spaces(text, event)
        elif depth >= _DEPTH_MAX:
            raise FormatError(node.line, tree.TOO_DEEP)
        elif type(event) is _events.SequenceStartEvent:
            node.kind, node.value = LIST, []
            while type(item := self._next()) is not _events.SequenceEndEvent:
                self._count_value()
                node.value.append(self._build(item, item.start_mark, depth + 1))
        else:
            node.kind, node.value = MAP, self._entries(event.flow_style, depth + 1)
        if event.tag:
            self._apply_tag(event, node)
        if event.anchor:
            anchor.node, anchor.expanded_bytes = node, self._bytes - start
            self._check_anchor(event)
        return node

    def _entries(self, is_flow: bool, depth: int) -> dict[str, Node]:
        entries: dict[str, Node] = {}
        merged: dict[str, Node] = {}
        while type(event := self._next()) is not _events.MappingEndEvent:
            self._count_value()
            mark = event.start_mark
            if type(event) is _events.ScalarEvent and not (event.anchor or event.tag):
                name = event.value
                self._bytes += _NODE_BYTES + len(name)
            elif not isinstance(name := self._build(event, mark, depth).value, str):
                reason = "a name must be text; for {{...}}, import the rendered file, or add quotes"
                raise FormatError(mark.line + 1, reason)
            # libyaml reads [?x] as [{x: null}].
            if is_flow and self._is_strict and self._source.text[mark.index - 1] == "?":
                raise FormatError(mark.line + 1, "put text that starts with ? in quotes")
            node = self._build(self._next(), mark, depth)
            if type(event) is _events.ScalarEvent and not (event.style or event.tag):
                node.has_typed_name = kind_of(name) is not STRING
            # Only a bare << merges. In quotes or through an alias, it is an ordinary name.
            if name != "<<" or type(event) is not _events.ScalarEvent or event.style:
                self._parsed.put(entries, name, node)
                continue
            for base in node.value if node.kind is LIST else [node]:
                if base.kind is not MAP:
                    raise FormatError(node.line, "`<<` needs a map or a list of maps as its value")
                for base_name, base_node in base.value.items():
                    merged.setdefault(base_name, base_node)
        return merged | entries if merged else entries

    def _count_value(self) -> None:
        self._values += 1
        if self._values > tree.VALUES_MAX:
            raise FormatError(0, tree.TOO_MANY_VALUES)

    def _alias(self, name: str, line: int) -> Node:
        if name not in self._anchors:
            # The message leaves out the name, which may be a password that lacks its quotes.
            raise FormatError(line, "undefined alias; put a value that starts with * in quotes")
        anchor = self._anchors[name]
        if anchor.node is None:
            raise FormatError(line, "an alias contains itself")
        self._unused_empty_anchors.pop(name, None)
        self._bytes += anchor.expanded_bytes
        self._source.allowance.charge(anchor.expanded_bytes, line)
        return anchor.node

    def _check_spaces(self, text: str, event: Any) -> None:
        if self._is_strict and (odd := ODD_SPACE_AS_SYNTAX.search(text)):
            raise _odd_space(event.start_mark.line + 1, odd[1] or odd[2])

    def _check_anchor(self, event: Any) -> None:
        """In &Abc123 the anchor takes the whole text, and in &Abc:123 it takes a part."""
        if type(event) is _events.ScalarEvent and not event.style:
            mark, whole = event.start_mark, f"&{event.anchor}{event.value[:1]}"
            if self._source.text.startswith(whole, mark.index):
                self._unused_empty_anchors[event.anchor] = mark.line + 1

    def _apply_tag(self, event: Any, node: Node) -> None:
        line = event.start_mark.line + 1
        name = event.tag.removeprefix(_STANDARD_TAG)
        is_standard = name != event.tag and (name in _TYPED_TAGS or name in _OTHER_TAGS)
        has_value = type(event) is not _events.ScalarEvent or event.value or event.style
        if self._is_strict and not (is_standard or (name == "!" and has_value)):
            default = "put a value that starts with ! in quotes"
            raise FormatError(line, f"unknown tag; {_ADVICE_FOR_TAGS.get(name, default)}")
        if type(event) is not _events.ScalarEvent:
            return
        node.has_tag = True
        node.kind = kind_of(node.value) if name in _TYPED_TAGS else STRING
        if node.kind is tree.NUMBER and has_exponent(node.value):  # the tag makes it no EXPONENT
            node.value = json_number(node.value)
        if name == "binary":
            try:
                node.value = base64.b64decode("".join(node.value.split()), validate=True)
            except ValueError:
                raise FormatError(line, "a !!binary value must be base64") from None
            node.kind = tree.BINARY
