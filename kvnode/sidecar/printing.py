"""Spells a template's values for the rendered file.

Python's spelling, such as True, None or ['a'], is valid in hardly any file of settings. So values
other than text are printed as JSON, and those without a spelling are an error.
"""

import json
from collections.abc import Callable, Iterable, MappingView
from functools import wraps
from typing import Any

from jinja2 import Undefined
from jinja2.filters import FILTERS, do_format

from kvnode.sidecar.conversions import UnfitValueError


def to_json(value: object, indent: int | None = None) -> str:
    """Unlike Jinja2's filter, it keeps the order of names, and has no escapes for HTML."""
    return json.dumps(value, ensure_ascii=False, allow_nan=False, indent=indent, default=_items)


def _items(value: Any) -> list[Any]:
    if isinstance(value, MappingView | range | Undefined):  # the last raises its own error
        return [*value]  # type: ignore[misc]
    if isinstance(value, Iterable):
        raise UnfitValueError("a generator can't be printed; add `| list` or `| join`")
    raise UnfitValueError(
        "a function can't be printed; call it" if callable(value) else "the value can't be printed"
    )


def printed(value: object) -> str:
    """Returns the text for `{{ value }}`. Errors: UnfitValueError."""
    if isinstance(value, (str, Undefined)):  # a union would be built anew for each value
        return str(value)
    if value is None:
        raise UnfitValueError("null can't be printed; use `| tojson`, or test it with `is none`")
    return to_json(value)


def _on_printed(apply: Callable[..., str]) -> Callable[..., str]:
    """Returns a filter for text that takes any value in the spelling of `printed`."""
    at = int(hasattr(apply, "jinja_pass_arg"))  # such a filter first gets its context

    @wraps(apply)
    def with_text(*args: Any, **more: Any) -> str:
        return apply(*args[:at], printed(args[at]), *args[at + 1 :], **more)

    return with_text


def _format(pattern: object, *args: object, **named: object) -> str:
    def spell(value: object) -> object:
        return value if type(value) in (int, float) else printed(value)

    spelled = {name: spell(value) for name, value in named.items()}
    return do_format(printed(pattern), *map(spell, args), **spelled)


_FOR_TEXT = "capitalize center indent lower replace title trim truncate upper wordwrap"
PRINTING = {name: _on_printed(FILTERS[name]) for name in _FOR_TEXT.split()}
PRINTING |= {"tojson": to_json, "string": printed, "format": _format}
"""The filters that replace Jinja2's."""
