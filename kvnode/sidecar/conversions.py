"""The filters that convert a value in a template.

Jinja2's own `int` and `float` turn bad input into 0. These raise UnfitValueError, unless the
template gives a default. No message shows the value, which may be secret.
"""

import base64
import json
import math
from collections.abc import Callable
from typing import Any

from kvnode.client.recipes.spellings import YAML_WORDS

REQUIRED = object()
"""Stands for a default that the template has not given."""

_BOOLEANS = {
    **dict.fromkeys(("true", "yes", "on", "1"), True),
    **dict.fromkeys(("false", "no", "off", "0"), False),
}


class UnfitValueError(ValueError):
    """A template can't use a value in this way. The message has no secret, so it is shown whole."""


def maybe_bool(text: str) -> bool | None:
    """Returns the boolean that a text spells, in any case and with any spaces around it."""
    return _BOOLEANS.get(text.strip().lower())


def _bool(value: object) -> bool:
    meaning = maybe_bool(str(value))
    if meaning is None:
        raise ValueError
    return meaning


def _int(value: Any, base: int = 10) -> int:
    return int(value, base) if isinstance(value, str) else int(value)


def _float(value: Any) -> float:
    number = float(value)
    if not math.isfinite(number):
        raise ValueError
    return number


def _fromjson(value: Any) -> Any:
    text = _text(value)
    return json.loads(YAML_WORDS.get(text.strip(), text), parse_float=_float, parse_constant=_float)


def _b64decode(value: Any) -> str:
    data = base64.b64decode("".join(_text(value).split()), validate=True)
    return data.decode(errors="surrogateescape")


def _text(value: object) -> str:
    text = str(value)  # for an undefined variable, this raises an error that no default hides
    if not isinstance(value, str):
        raise TypeError
    return text


def _filter(convert: Callable[..., object], expected: str) -> Callable[..., object]:
    def apply(value: object, default: object = REQUIRED, *args: Any, **more: Any) -> object:
        try:
            return convert(value, *args, **more)
        except (ValueError, TypeError, OverflowError, RecursionError) as error:
            if default is not REQUIRED:
                return default
            where = f": {error}" if isinstance(error, json.JSONDecodeError) else ""
            raise UnfitValueError(f"the value is not {expected}{where}") from None

    return apply


CONVERSIONS = {
    "bool": _filter(_bool, f"a boolean: `bool` takes {', '.join(_BOOLEANS)}"),
    "int": _filter(_int, "a whole number"),
    "float": _filter(_float, "a number"),
    "fromjson": _filter(_fromjson, "JSON"),
    "b64decode": _filter(_b64decode, "base64"),
}
"""The filters by name. The first argument of each is its default, as in `int(80)`."""
