"""Chooses the kind that an import records for a value. client/recipes/key_types has the format."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from kvnode.client.recipes import key_types
from kvnode.client.recipes.key_types import GUESS, has_exponent, runs_of, spelling_of
from kvnode.client.recipes.nested_data import YAML_WORDS, is_json, is_list, is_literal
from kvnode.pipeline.formats.tree import (
    AMBIGUOUS,
    JSON,
    LIST,
    MAP,
    NUMBER,
    STRING,
    UNQUOTED,
    Node,
    kind_of,
)

_UNTYPED_FORMATS = "env", "properties", "ini"
_GUESSED_STARTS = frozenset("-0123456789tTfFnN~[{")


def kind_of_scalar(node: Node, format: str | None) -> str:
    """Returns GUESS if a reader would get the type of the node's text right by itself."""
    text = node.value
    if format in _UNTYPED_FORMATS:
        return GUESS
    if node.kind is not STRING:
        if is_literal(text):
            return GUESS
        if not _is_bare_yaml(node, format) and has_exponent(text) and is_json(text.encode()):
            return key_types.JSON
        return spelling_of(text).kind
    if text[:1] in _GUESSED_STARTS and (is_literal(text) or text in YAML_WORDS or is_list(text)):
        return key_types.TEXT
    return GUESS


def _is_bare_yaml(number: Node, format: str | None) -> bool:
    return format == "yaml" and number.kind is NUMBER


def unquoted_runs(node: Node, formats: Mapping[int, str]) -> tuple[int, ...]:
    """Returns RUNS for a node that is stored as JSON."""
    return runs_of(_are_unquoted(node, formats))


def _are_unquoted(node: Node, formats: Mapping[int, str]) -> Iterator[bool]:
    """Yields a flag for each part of the JSON that RUNS counts."""
    if node.kind is MAP:
        for name, child in node.value.items():
            if kind_of(name) is not STRING:
                yield child.has_typed_name
            yield from _are_unquoted(child, formats)
    elif node.kind is LIST:
        for child in node.value:
            yield from _are_unquoted(child, formats)
    elif node.kind in (NUMBER, JSON) and has_exponent(node.value):
        yield _is_bare_yaml(node, formats.get(node.file))
    elif node.kind in (STRING, AMBIGUOUS, UNQUOTED) and kind_of(node.value) is not STRING:
        yield node.kind is not STRING
