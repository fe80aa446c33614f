"""Warns if a source has passed a JSON Schema only because the schema did not apply to it.

A schema accepts whatever it does not describe. Suppose that it was written for db.yml, and says
that "port" is a number. Someone then validates the whole folder. Its top level has the name "db"
and no "port", so any port passes.

The library reports only failures. So this module wraps the function of each of the schema's
keywords, such as "type", and records whether any of them has *matched*: has really tested the data.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from kvnode.pipeline.errors import one_line
from kvnode.pipeline.formats.tree import Map

CHECKED_FORMATS = "date", "email", "ipv4", "ipv6", "uuid"
"""These need no optional package, so that a verdict is the same on every machine."""
_NAMES_MAX = 3
_FOR_OTHER_NAMES = "additionalProperties", "patternProperties", "allOf", "$ref"

_Check = Callable[[Any, Any, Any, Any], Any]
"""Takes a validator, a keyword's argument, a value and the schema around the keyword."""


class SchemaCoverage:
    """Observes the keywords of one validation."""

    def __init__(self) -> None:
        self._has_matched = False
        self._ignored_formats: set[str] = set()

    def observed(self, keyword: str, check: _Check) -> _Check:
        """Returns the function of a keyword, changed so that it records its use."""

        def observe(validator: Any, argument: Any, value: Any, schema: Any) -> Any:
            self._has_matched |= _is_match(keyword, argument, value)
            return check(validator, argument, value, schema)

        def observe_names(validator: Any, argument: Any, value: Any, schema: Any) -> Any:
            had_matched = self._has_matched  # the inner keywords get names, and not values
            errors = list(check(validator, argument, value, schema))
            self._has_matched = had_matched
            return errors

        return observe_names if keyword == "propertyNames" else observe

    def note_other_dialect(self) -> None:
        """A part with its own $schema can't be observed, so it may have matched."""
        self._has_matched = True

    def note_format(self, format: str) -> None:
        """Records that a value should have this format."""
        if format not in CHECKED_FORMATS:
            self._ignored_formats.add(format)

    def warnings(self, rules: dict[str, Any], root: Map) -> Iterator[str]:
        """Yields what the schema with these top-level rules has left unchecked in a source."""
        described = rules.get("properties", {})
        absent = [name for name in described if name not in root.entries]
        others = [name for name in root.entries if name not in described]
        has_more_rules = any(rules.get(keyword, True) is not True for keyword in _FOR_OTHER_NAMES)
        if root.entries and not self._has_matched:
            yield (
                f"the schema matched no value, so nothing was checked. The source's top level has "
                f"{_first([*root.entries])}; a folder's schema starts with the names of its files"
            )
        elif absent and others and not root.is_document and not has_more_rules:
            yield (
                f"the schema's rules for {_first(absent)} matched nothing, and it has none for "
                f"{_first(others)}"
            )
        if self._ignored_formats:
            yield (
                f"the schema's `format` is ignored for {_first(sorted(self._ignored_formats))}; "
                f"only {', '.join(CHECKED_FORMATS)} are checked, so use `pattern`"
            )


def _is_match(keyword: str, argument: Any, value: Any) -> bool:
    """Returns whether this use of a keyword shows that the schema applies to the source.

    `type: object` and `properties` run on the top level of any source, so they show nothing. It
    counts if a keyword reaches something other than a map, or finds a required name. So does a rule
    that would refuse an unrelated map, such as `additionalProperties: false`.
    """
    if not isinstance(value, dict):
        return True
    if keyword == "required":  # below `if` or `not`, a missing name is no error
        return any(name in value for name in argument)
    return keyword in ("const", "enum") or argument is False


def _first(names: list[str]) -> str:
    text = one_line(", ".join(names[:_NAMES_MAX]))
    return f"{text} and {len(names) - _NAMES_MAX:,} more" if len(names) > _NAMES_MAX else text
