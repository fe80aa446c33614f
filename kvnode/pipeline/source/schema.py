"""Checks a whole source against a JSON Schema.

The schema sees one tree. Documents keep their types, and are below their file's name if their keys
are. A table's row is an object at the path of its key, and any other record is a string there.
Messages never show a value, and a `$ref` is never fetched.

For example, in a folder whose db.yml has `port: 5432`, it sees {"db": {"port": 5432}}. For a line
of JSONL with the key db/port, it sees {"db": {"port": "5432"}}.
"""

from __future__ import annotations

import json
import math
import os
import re
import sys
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from msgspec.structs import replace

from kvnode.base.extras import need
from kvnode.pipeline.errors import PipelineError, SourceError, one_line
from kvnode.pipeline.formats import detection, tree
from kvnode.pipeline.formats.tree import LIST, MAP, Node
from kvnode.pipeline.keys import key_names
from kvnode.pipeline.source.contents import Record
from kvnode.pipeline.source.options import ReadOptions
from kvnode.pipeline.source.parsing.settings import read_map
from kvnode.pipeline.source.problems import Problems

Schema = str | os.PathLike[str] | Mapping[str, Any]
"""A JSON Schema, or the path of a file that contains one."""

_RULE_CHARACTERS_MAX = 200
_NAMES_MAX = 3
_TRACED_VALUES_MAX = 5000  # the library's trace of a validation takes 100 times as long
_FOR_OTHER_NAMES = "additionalProperties", "patternProperties", "allOf", "$ref"


class Validator(NamedTuple):
    """A schema, and the library's compiled form of it."""

    rules: dict[str, Any]
    compiled: Any


def load_schema(schema: Schema) -> Validator:
    """Errors: PipelineError, OSError."""
    need("import", "jsonschema_rs", "a schema")
    import jsonschema_rs

    try:
        if isinstance(schema, Mapping):
            rules = json.loads(json.dumps(schema, default=dict))
        else:
            path = os.fspath(schema)
            root = read_map(path, "yaml" if detection.by_name(path) == "yaml" else "json")
            rules = tree.plain(root, tree.parse_literal)
        compiled = jsonschema_rs.validator_for(
            rules, validate_formats=True, offline=True, mask="the value"
        )
    except PipelineError as error:
        raise PipelineError(f"the schema is not valid: {error.flag_text}") from None
    except jsonschema_rs.ValidationError as error:
        reason = f" at /{'/'.join(map(str, error.instance_path))}"
        if "meta-schema" in error.message:
            reason = ": its $schema is unknown; name draft 4, 6, 7, 2019-09 or 2020-12"
        elif isinstance(error.kind, jsonschema_rs.ValidationErrorKind.Referencing):
            reason = f": {error.message}; nothing is ever fetched, so copy that part into $defs"
        raise PipelineError(one_line(f"the schema is not valid{reason}")) from None
    except ValueError as error:  # such as too deep a nesting
        raise PipelineError(one_line(f"the schema is not valid: {error}")) from None
    return Validator(rules, compiled)


def record_tree(record: Record, prefix: bytes, is_json: bool, exact: bool) -> Node:
    """Returns a tree that has a record's value at the path of its key."""
    kind, text = tree.JSON if is_json else tree.STRING, record.value.decode(errors="replace")
    node = Node(kind, text, record.file, record.line, record.column)
    return tree.below(key_names(record.key, prefix, exact), node)


def check_schema(trees: Iterable[Node], options: ReadOptions, problems: Problems) -> list[str]:
    """Checks the union of some maps, and returns warnings. Errors: SourceError, PipelineError."""
    validator: Validator = options.schema
    skipped = len(problems.found)
    root = Node(MAP, {}, file=0, line=1)
    copies: set[int] = set()
    try:
        for node in trees:
            root.is_document |= node.is_document
            _graft(root, node, copies, options.override, problems)
        data = tree.plain(
            root, lambda text: int(text) if text.isdigit() and len(text) < 20 else _decode(text)
        )
        for error in () if problems.found[skipped:] else validator.compiled.iter_errors(data):
            _report(error, root, validator.rules, options.prefix, problems)
    except RecursionError:
        raise PipelineError("the source is nested too deeply for a schema") from None
    except UnicodeError:
        raise PipelineError("a schema can't check a name that is not UTF-8") from None
    if found := problems.found[skipped:]:
        raise SourceError(sorted(found, key=lambda problem: (problem.source, problem.line)))
    return [*_warnings(validator, root, data)]


def _graft(into: Node, new: Node, copies: set[int], override: bool, problems: Problems) -> None:
    """Adds the entries of a map. `copies` has the IDs of the maps that may be changed.

    A store can hold both db and db/port, but in a tree one would replace the other. That key would
    be published unchecked, so it is a problem.
    """
    for name, node in new.value.items():
        old = into.value.setdefault(name, node)
        if old is node:
            continue
        if old.kind is MAP and node.kind is MAP:
            if id(old) not in copies:
                old = into.value[name] = replace(old, value=dict(old.value))
                copies.add(id(old))
            _graft(old, node, copies, override, problems)
        elif not override or MAP in (old.kind, node.kind):
            reason = f"{name} is also set at {problems.place(old)}, and a schema cannot check both"
            problems.add_at(node, f"{reason}; remove one")
        elif node.file >= old.file:
            into.value[name] = node


def _finite(text: str) -> int | float:
    """The library would take infinity for null, so 1e999 becomes the largest double."""
    number: int | float = tree.parse_literal(text)
    return math.copysign(sys.float_info.max, number) if abs(number) == math.inf else number


_decode = json.JSONDecoder(parse_int=_finite, parse_float=_finite).decode


def _report(error: Any, root: Node, rules: Any, prefix: bytes, problems: Problems) -> None:
    names = [*map(str, error.instance_path)]
    keyword = error.kind.name
    is_about_names = keyword in ("additionalProperties", "unevaluatedProperties")
    node = root
    for name in names + error.kind.unexpected[:1] if is_about_names else names:
        if node.kind is MAP or node.kind is LIST:  # the fields of a table's row have no nodes
            node = node.value[name if node.kind is MAP else int(name)]
    reason = error.message  # it masks the value
    if not (is_about_names or keyword in ("required", "falseSchema")):
        try:
            for step in error.schema_path:
                rules = rules[step]
            reason = f"it breaks the rule {keyword}: {json.dumps(rules)}"
        except LookupError, TypeError:  # the rule is in a part that has its own $id
            reason = f"it breaks the rule {keyword}"
    key = prefix.decode(errors="replace") + "/".join(names) or "the top level"
    problems.add_at(node, f"{key} does not match the schema: {reason[:_RULE_CHARACTERS_MAX]}")


def _warnings(validator: Validator, root: Node, data: dict[str, Any]) -> Iterator[str]:
    """Says what the schema has left unchecked, because it accepts whatever it does not describe."""
    from jsonschema_rs import Draft202012, known_formats

    rules = validator.rules
    described = rules.get("properties", {})
    absent = [name for name in described if name not in data]
    others = [name for name in data if name not in described]
    has_more_rules = any(rules.get(keyword, True) is not True for keyword in _FOR_OTHER_NAMES)
    if data and not _has_matched(validator, root, data):
        yield (
            f"the schema matched no value, so nothing was checked. The source's top level has "
            f"{_first([*data])}; a folder's schema starts with the names of its files"
        )
    elif absent and others and not root.is_document and not has_more_rules:
        yield (
            f"the schema's rules for {_first(absent)} matched nothing, and it has none for "
            f"{_first(others)}"
        )
    formats = re.findall(r'"format": "([^"]*)"', json.dumps(rules))
    if unknown := sorted(set(formats).difference(known_formats(Draft202012))):
        yield f"the schema's `format` is ignored for {_first(unknown)}, so use `pattern`"


def _has_matched(validator: Validator, root: Node, data: dict[str, Any]) -> bool:
    """Returns whether a rule has reached something other than a map, or would refuse other names.

    `type: object` and `properties` run on the top level of any source, so they show nothing.
    """
    maps = set()
    pending = [("", root)]
    for pointer, node in pending:
        if len(pending) + len(node.value if node.kind is MAP else ()) > _TRACED_VALUES_MAX:
            return True
        if node.kind is MAP:
            maps.add(pointer)
            for name, child in node.value.items():
                pending.append((f"{pointer}/{name.replace('~', '~0').replace('/', '~1')}", child))
    return validator.rules.get("additionalProperties") is False or any(
        unit["instanceLocation"] not in maps
        or (unit["valid"] and unit["evaluationPath"].endswith(("/required", "/const", "/enum")))
        for unit in validator.compiled.evaluate(data).list()["details"]
    )


def _first(names: list[str]) -> str:
    text = one_line(", ".join(names[:_NAMES_MAX]))
    return f"{text} and {len(names) - _NAMES_MAX:,} more" if len(names) > _NAMES_MAX else text
