"""Chooses the kind that an import records for a value. client/recipes/key_types has the format."""

from __future__ import annotations

from collections.abc import Iterator

from kvnode.client.recipes import key_types
from kvnode.client.recipes.key_types import GUESS, runs_of, spelling_of
from kvnode.client.recipes.nested_data import YAML_WORDS, is_list, is_literal
from kvnode.pipeline.formats.tree import AMBIGUOUS, LIST, MAP, STRING, UNQUOTED, Node, kind_of

_GUESSED_STARTS = frozenset("-0123456789tTfFnN~[{")


def kind_of_scalar(node: Node) -> str:
    """Returns GUESS if a reader would get the type of the node's text right by itself."""
    text = node.value
    if node.kind is not STRING:
        return GUESS if is_literal(text) else spelling_of(text).kind
    if text[:1] in _GUESSED_STARTS and (is_literal(text) or text in YAML_WORDS or is_list(text)):
        return key_types.TEXT
    return GUESS


def unquoted_runs(node: Node) -> tuple[int, ...]:
    """Returns RUNS for a node that is stored as JSON."""
    return runs_of(_are_unquoted(node))


def _are_unquoted(node: Node) -> Iterator[bool]:
    """Yields a flag for each string of the JSON that would have a type without its quotes."""
    if node.kind is MAP:
        for name, child in node.value.items():
            if kind_of(name) is not STRING:
                yield child.has_typed_name
            yield from _are_unquoted(child)
    elif node.kind is LIST:
        for child in node.value:
            yield from _are_unquoted(child)
    elif node.kind in (STRING, AMBIGUOUS, UNQUOTED) and kind_of(node.value) is not STRING:
        yield node.kind is not STRING
