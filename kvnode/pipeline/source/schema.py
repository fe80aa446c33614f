"""Checks a whole source against a JSON Schema.

The schema sees one tree. Documents keep their types, and are below their file's name if their keys
are. A table's row is an object at the path of its key, and any other record is a string there.
Messages never show a value, and a `$ref` is never fetched.

For example, in a folder whose db.yml has `port: 5432`, it sees {"db": {"port": 5432}}. For a line
of JSONL with the key db/port, it sees {"db": {"port": "5432"}}.
"""

from __future__ import annotations

import dataclasses
import json
import math
import os
import re
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, NamedTuple

from msgspec.structs import replace

from kvnode.base.extras import need
from kvnode.client.recipes.key_codec import Codec
from kvnode.pipeline.errors import PipelineError, Problem, SourceError, one_line
from kvnode.pipeline.formats import detection, tree
from kvnode.pipeline.formats.tree import LIST, MAP, Node
from kvnode.pipeline.selection import nothing_selected
from kvnode.pipeline.source.contents import Record
from kvnode.pipeline.source.options import ReadOptions
from kvnode.pipeline.source.parsing.settings import read_map
from kvnode.pipeline.source.problems import SourceFile, problem_at

Schema = str | os.PathLike[str] | Mapping[str, Any]
"""A JSON Schema, or the path of a file that contains one."""

_RULE_CHARACTERS_MAX = 200
_NAMES_MAX = 3
_SAMPLE_ENTRIES = 5  # the library's trace of a validation takes 100 times as long
_FOR_OTHER_NAMES = "additionalProperties", "patternProperties", "allOf", "$ref"


class Validator(NamedTuple):
    """A schema, and the library's compiled form of it."""

    rules: dict[str, Any]
    compiled: Any


def with_schema(options: ReadOptions, schema: Schema | None) -> ReadOptions:
    """Returns the options with a schema, if there is one. Errors: PipelineError, OSError."""
    if schema is None:
        return options
    name = "(given as data)" if isinstance(schema, Mapping) else str(schema)
    validator = _load_schema(schema)
    return dataclasses.replace(options, schema=validator, schema_name=name, checks_files=True)


def _load_schema(schema: Schema) -> Validator:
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


def record_tree(record: Record, file: SourceFile, options: ReadOptions) -> Node:
    """Returns a tree that has a record's value at the path of its key."""
    shape = file.shape or options.shape
    is_exact = bool(shape.exact) and (file.is_table or file.format in detection.SETTINGS)
    is_json = is_exact or (file.is_table and shape.value_field is None)
    kind, text = tree.JSON if is_json else tree.STRING, record.value.decode(errors="replace")
    codec = Codec(options.prefix, is_exact)
    names = [name.decode(errors="replace") for name in codec.names(codec.path_of(record.key))]
    return tree.below(names, Node(kind, text, record.file, record.line, record.column))


def check_schema(
    trees: Iterable[Node], options: ReadOptions, files: Sequence[SourceFile]
) -> list[str]:
    """Checks the union of some maps, and returns lines for the summary.

    Errors: SourceError, OptionError if the schema checks nothing, PipelineError.
    """
    validator: Validator = options.schema
    root = Node(MAP, {}, file=0, line=1)
    copies: set[int] = set()
    problems: list[Problem] = []
    try:
        for node in trees:
            root.is_document |= node.is_document
            for name, old, new in _graft(root, node, copies, options.override):
                where = files[old.file].place(old)
                reason = f"{name} is also set at {where}, and a schema cannot check both"
                problems.append(problem_at(files, new, f"{reason}; remove one"))
        data = _plain(root)
        if not problems:
            for error in validator.compiled.iter_errors(data):
                node, reason = _explain(error, root, validator.rules, options.prefix)
                if files:
                    problems.append(problem_at(files, node, reason))
                else:
                    problems.append(Problem("<source>", 0, reason))
    except RecursionError:
        raise PipelineError("the source is nested too deeply for a schema") from None
    except UnicodeError:
        raise PipelineError("a schema can't check a name that is not UTF-8") from None
    if problems:
        raise SourceError(sorted(problems, key=lambda problem: (problem.source, problem.line)))
    # A trace of the whole source is slow only if the rules reach much of it, and then they also
    # reach a sample.
    if data and not (_has_matched(validator, _sample(root)) or _has_matched(validator, root)):
        raise nothing_selected(
            "the schema",
            f"it matched no value, so nothing was checked. The source's top level has "
            f"{_first([*data])}; a folder's schema starts with the names of its files",
        )
    return [*_notes(validator.rules, root)]


def _graft(
    into: Node, new: Node, copies: set[int], override: bool
) -> Iterator[tuple[str, Node, Node]]:
    """Adds the entries of a map. `copies` has the IDs of the maps that may be changed.

    A store can hold both db and db/port, but in a tree one would replace the other. That key would
    be published unchecked, so this yields its name with both nodes.
    """
    for name, node in new.value.items():
        old = into.value.setdefault(name, node)
        if old is node:
            continue
        if old.kind is MAP and node.kind is MAP:
            if id(old) not in copies:
                old = into.value[name] = replace(old, value=dict(old.value))
                copies.add(id(old))
            yield from _graft(old, node, copies, override)
        elif not override or MAP in (old.kind, node.kind):
            yield name, old, node
        elif node.file >= old.file:
            into.value[name] = node


def _plain(root: Node) -> Any:
    return tree.plain(
        root, lambda text: int(text) if text.isdigit() and len(text) < 20 else _decode(text)
    )


def _finite(text: str) -> int | float:
    """The library would take infinity for null, so 1e999 becomes the largest double."""
    number: int | float = tree.parse_literal(text)
    return math.copysign(sys.float_info.max, number) if abs(number) == math.inf else number


_decode = json.JSONDecoder(parse_int=_finite, parse_float=_finite).decode


def _explain(error: Any, root: Node, rules: Any, prefix: bytes) -> tuple[Node, str]:
    """Returns the node that an error of the library is about, and the reason."""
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
    return node, f"{key} does not match the schema: {reason[:_RULE_CHARACTERS_MAX]}"


def _notes(rules: dict[str, Any], root: Node) -> Iterator[str]:
    """Says what the schema has left unchecked, because it accepts whatever it does not describe."""
    from jsonschema_rs import Draft202012, known_formats

    described = rules.get("properties", {})
    absent = [name for name in described if name not in root.value]
    others = [name for name in root.value if name not in described]
    has_more_rules = any(rules.get(keyword, True) is not True for keyword in _FOR_OTHER_NAMES)
    if absent and others and not root.is_document and not has_more_rules:
        yield (
            f"the schema's rules for {_first(absent)} matched nothing, and it has none for "
            f"{_first(others)}"
        )
    formats = re.findall(r'"format": "([^"]*)"', json.dumps(rules))
    if unknown := sorted(set(formats).difference(known_formats(Draft202012))):
        yield f"the schema's `format` is ignored for {_first(unknown)}, so use `pattern`"


def _sample(node: Node) -> Node:
    """Returns a tree with only the first entries of each map and list."""
    if node.kind is LIST:
        return replace(node, value=[*map(_sample, node.value[:_SAMPLE_ENTRIES])])
    if node.kind is not MAP:
        return node
    entries = islice(node.value.items(), _SAMPLE_ENTRIES)
    return replace(node, value={name: _sample(child) for name, child in entries})


def _has_matched(validator: Validator, root: Node) -> bool:
    """Returns whether a rule has reached something other than a map, or would refuse other names.

    `type: object` and `properties` run on the top level of any source, so they show nothing.
    """
    return validator.rules.get("additionalProperties") is False or any(
        not _is_map_at(root, unit["instanceLocation"])
        or (unit["valid"] and unit["evaluationPath"].endswith(("/required", "/const", "/enum")))
        for unit in validator.compiled.evaluate(_plain(root)).list()["details"]
    )


def _is_map_at(node: Node, pointer: str) -> bool:
    """Returns whether a JSON Pointer leads only through maps, and to one."""
    for name in pointer.split("/")[1:]:
        if node.kind is not MAP:
            return False
        node = node.value[name.replace("~1", "/").replace("~0", "~")]
    return node.kind is MAP


def _first(names: list[str]) -> str:
    text = one_line(", ".join(names[:_NAMES_MAX]))
    return f"{text} and {len(names) - _NAMES_MAX:,} more" if len(names) > _NAMES_MAX else text
