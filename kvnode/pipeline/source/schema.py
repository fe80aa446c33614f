"""Checks a whole source against a JSON Schema.

The schema sees one tree. Documents keep their types, and are below their file's name if their keys
are. A table's row is an object at the path of its key, and any other record is a string there.
Messages never show a value.

For example, in a folder whose db.yml has `port: 5432`, it sees {"db": {"port": 5432}}. For a line
of JSONL with the key db/port, it sees {"db": {"port": "5432"}}.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator, Mapping
from typing import Any

from kvnode.base.extras import need
from kvnode.client.recipes.nested_data import unescape_name
from kvnode.pipeline.errors import PipelineError, Problem, SourceError, place
from kvnode.pipeline.formats import detection, documents
from kvnode.pipeline.formats.tree import Entry, Map, below, parse_literal, plain
from kvnode.pipeline.source.collector import Collector
from kvnode.pipeline.source.schema_coverage import CHECKED_FORMATS, SchemaCoverage

Schema = str | os.PathLike[str] | Mapping[str, Any]
"""A JSON Schema, or the path of a file that contains one."""

_RULE_CHARACTERS_MAX = 200
_ABOUT_NAMES = ("required", "dependentRequired", "additionalProperties", "unevaluatedProperties")
"""The rules for which the library's message shows only names."""


def load_schema(schema: Schema, coverage: SchemaCoverage) -> Any:
    """Returns a validator that reports to `coverage`. Errors: PipelineError, OSError."""
    need("import", "jsonschema", "a schema")
    import jsonschema
    from referencing import Registry

    rules = schema if isinstance(schema, Mapping) else _read(os.fspath(schema))
    if not isinstance(rules.get("$schema", ""), str):
        raise PipelineError("the schema is not valid: $schema must be a string")
    kind = jsonschema.validators.validator_for(rules, jsonschema.Draft202012Validator)
    try:
        kind.check_schema(rules)
    except jsonschema.SchemaError as error:
        raise PipelineError(f"the schema is not valid at {error.json_path!a}") from None
    checks = kind.VALIDATORS | {"uniqueItems": _unique_items}
    observed = {keyword: coverage.observed(keyword, check) for keyword, check in checks.items()}

    class FormatChecker(jsonschema.FormatChecker):  # type: ignore[misc]
        def check(self, instance: object, format: str) -> None:
            coverage.note_format(format)
            super().check(instance, format)

    return jsonschema.validators.extend(kind, observed)(
        _without_dialect(rules, rules.get("$schema", kind.META_SCHEMA["$schema"]), coverage),
        registry=Registry(),  # an empty registry retrieves nothing
        format_checker=FormatChecker(CHECKED_FORMATS),
    )


def _without_dialect(rules: Any, dialect: str, coverage: SchemaCoverage) -> Any:
    """Returns the rules without each `$schema` that only repeats the schema's own dialect.

    At a `$schema`, the library switches to its standard validator for that dialect. That part would
    then run without our `uniqueItems`, and unseen by `coverage`. A part in another dialect needs
    the switch, so it stays. `const` and `enum` stay too, because they hold data.
    """
    if isinstance(rules, list):
        return [_without_dialect(rule, dialect, coverage) for rule in rules]
    if not isinstance(rules, Mapping):
        return rules
    if isinstance(rules.get("$schema"), str) and rules["$schema"] != dialect:
        coverage.note_other_dialect()
        return rules
    return {
        name: rule if name in ("const", "enum") else _without_dialect(rule, dialect, coverage)
        for name, rule in rules.items()
        if (name, rule) != ("$schema", dialect)
    }


def _unique_items(_validator: Any, wanted: bool, items: Any, _schema: Any) -> Iterator[Any]:
    """The library compares each map of a list with all others, which takes quadratic time."""
    from jsonschema import ValidationError

    if wanted and isinstance(items, list) and len({*map(_comparable, items)}) < len(items):
        yield ValidationError("an item is repeated")


def _comparable(value: Any) -> str:
    """Returns the same text for values that are equal in JSON."""
    if isinstance(value, dict):
        fields = (f"{name!r}:{_comparable(value[name])}" for name in sorted(value))
        return "{" + ",".join(fields) + "}"
    if isinstance(value, list):
        return "[" + ",".join(map(_comparable, value)) + "]"
    return repr(int(value) if isinstance(value, float) and value.is_integer() else value)


def _read(path: str) -> Any:
    format = "yaml" if detection.by_name(path) == "yaml" else "json"
    try:
        return plain(documents.read_settings(path, format), parse_literal)
    except PipelineError as error:
        raise PipelineError(f"the schema is not valid: {error.flag_text}") from None


def check_schema(validator: Any, out: Collector) -> None:
    """Checks what a collector has finished. Errors: SourceError, PipelineError."""
    from jsonschema.exceptions import best_match
    from referencing.exceptions import Unresolvable

    problems = []
    try:
        root = _whole_tree(out)
        for error in validator.iter_errors(plain(root, parse_literal)):
            problems.append(_problem(best_match([error]), root, out))
    except Unresolvable as error:
        raise PipelineError(
            f"the schema refers to {error.ref!a}, which it does not contain; "
            "nothing is ever fetched, so copy that part into $defs"
        ) from None
    except RecursionError:
        raise PipelineError("the source is nested too deeply, or the schema has a loop") from None
    except OverflowError:
        raise PipelineError("the source has a number that is too large for the schema") from None
    if problems:
        raise SourceError(sorted(problems, key=lambda problem: (problem.source, problem.line)))


def _whole_tree(out: Collector) -> Map:
    """Adds the records that come from no document to the tree of the documents, and returns it.

    Errors: SourceError if the tree would lack a key of the source. A store can hold both db and
    db/port, but in a tree one replaces the other. That key would be published unchecked.
    """
    if out.override:  # what a later layer has replaced has no keys
        out.layers.replaced.clear()
    for record in out.contents.records:
        if record.file not in out.layered_files:
            text = record.value.decode(errors="replace")
            names = record.key.removeprefix(out.prefix).split(b"/")
            is_json = record.file in out.contents.table_files or (
                out.exact and record.file in out.contents.settings_files
            )
            if is_json and out.exact:
                names = [*map(unescape_name, names)]
            value = parse_literal(text) if is_json else text
            entry = Entry("", record.file, record.line, column=0, value=value)
            out.layers.add(below([*map(os.fsdecode, names)], entry))
    hidden = [
        Problem(
            out.file_names[new.file],
            new.line,
            f"{new.name} is also set at {place(out.file_names[old.file], old.line)}, and a schema "
            "cannot check both; remove one",
        )
        for old, new in out.layers.replaced
        if not out.override or isinstance(old.value, Map) or isinstance(new.value, Map)
    ]
    if hidden:
        raise SourceError(hidden)
    return out.layers.root


def _problem(error: Any, root: Map, out: Collector) -> Problem:
    names = [*map(str, error.absolute_path)]
    entry = Entry("", file=0, line=0 if names else 1, column=0, value=root)
    for name in names:
        if isinstance(entry.value, Map):  # the fields of a table's row have no entries
            entry = entry.value.entries[name]
    if error.validator == "additionalProperties" and isinstance(entry.value, Map):
        extras = (item for item in entry.value.entries.values() if _is_unexpected(item.name, error))
        entry = next(extras, entry)
    if error.validator in _ABOUT_NAMES:
        reason = error.message
    elif error.validator is None:
        reason = "it has a part that the schema forbids with `false`"
    else:
        reason = f"it breaks the rule {error.validator}: {json.dumps(error.validator_value)}"
    key = out.prefix.decode(errors="replace") + "/".join(names) or "the top level"
    source = out.file_names[entry.file] if out.file_names else "<source>"
    return Problem(
        source, entry.line, f"{key} does not match the schema: {reason[:_RULE_CHARACTERS_MAX]}"
    )


def _is_unexpected(name: str, error: Any) -> bool:
    if name in error.schema.get("properties", ()):
        return False
    patterns = error.schema.get("patternProperties", ())
    return not any(re.search(pattern, name) for pattern in patterns)
