"""Reads YAML into Python values the way Kubernetes does (sigs.k8s.io/yaml over go-yaml v2).

Documents consist of dict, list, str, int, float, bool and None. Caller: manifests.

PyYAML's loader types values differently from kubectl. It refuses a plain `=`, and reads
`2001-01-01` as a date, `1e3` and `0o17` as strings, and `1:30` as 90. It also does not report
duplicate keys. So we use only its parser (libyaml, which has go-yaml's grammar) and build the
values from its events.

Plain scalars without a tag:
    y Y yes Yes YES true True TRUE on On ON       true; likewise n, no, false and off are false
    (empty) ~ null Null NULL                      null
    .inf -.inf .nan                               refused, because JSON has no such numbers
    digits, ignoring `_`                          0777 and 0o17 octal, 0x, 0b, otherwise decimal;
                                                  an integer within -2^63..2^64-1, else a float
    1.5 .5 1e3 08                                 float; a float without a fraction is written as
                                                  an integer, as Go's JSON does
    2001-01-01, 1:30, =, <<, anything else        string
Map keys become strings: 1 is "1", 1.5 is "1.5", yes is "true". Null, lists and maps are refused.

As in kubectl, a duplicate key gets its last value. It is also reported to `warn`. `<<` merges keys
at its position: it overrides earlier keys, and later keys override it without a warning.
`!!binary` must contain UTF-8.
"""

from __future__ import annotations

import base64
import math
import re
from collections.abc import Callable, Iterator
from ctypes import c_float
from decimal import Decimal
from typing import Any

import yaml

from kvnode.pipeline.formats.yaml_events import event_reader

_PREFIX = "tag:yaml.org,2002:"
_TRUE = ("y", "Y", "yes", "Yes", "YES", "true", "True", "TRUE", "on", "On", "ON")
_FALSE = ("n", "N", "no", "No", "NO", "false", "False", "FALSE", "off", "Off", "OFF")
_NULL = ("", "~", "null", "Null", "NULL")
_SPECIAL: dict[str, tuple[str, Any]] = (
    {word: ("bool", True) for word in _TRUE}
    | {word: ("bool", False) for word in _FALSE}
    | {word: ("null", None) for word in _NULL}
    | {word: ("float", math.nan) for word in (".nan", ".NaN", ".NAN")}
    | {sign + word: ("float", math.inf) for word in (".inf", ".Inf", ".INF") for sign in ("", "+")}
    | {"-" + word: ("float", -math.inf) for word in (".inf", ".Inf", ".INF")}
)
_INT = re.compile(r"([-+]?)(0[xX][0-9a-fA-F]+|0[bB][01]+|0[oO]?[0-7]+|0|[1-9][0-9]*)", re.ASCII)
_FLOAT = re.compile(r"[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?", re.ASCII)
_DOT_FLOAT = re.compile(r"\.[0-9]+(_[0-9]+)*([eE][-+]?[0-9]+(_[0-9]+)*)?", re.ASCII)
_RESOLVABLE = ("bool", "int", "float", "null", "timestamp")
_TIMESTAMP = re.compile(r"[0-9]{4}-[0-9]{1,2}-[0-9]{1,2}([Tt ].*)?$")
_INT64_MIN, _UINT64_MAX = -(1 << 63), (1 << 64) - 1
_FLOAT_INT_MAX = 1e21
_ALIAS_LOW, _ALIAS_HIGH = 400_000, 4_000_000
_DEPTH_MAX = 250

Warn = Callable[[int, str], None]
"""Receives a line number, counted from 1, and a warning about that line."""
Charge = Callable[[int, int], None]
"""Receives the size that an alias repeats, and its line. It may raise an error."""


class YamlError(ValueError):
    """Kubernetes would not accept the text as YAML. `line` counts from 1."""

    def __init__(self, reason: str, line: int) -> None:
        self.reason = reason
        self.line = line
        super().__init__(f"line {line}: {reason}")


def resolve(text: str) -> tuple[str, Any]:
    """Returns (short tag, value) for a plain scalar without a tag."""
    if text in _SPECIAL:
        return _SPECIAL[text]
    if text[0] == ".":
        return _float_or_text(text, text, _DOT_FLOAT)
    if text[0] not in "+-0123456789":
        return "str", text
    plain = text.replace("_", "")
    match = _INT.fullmatch(plain)
    if match:
        number = _go_int(match[2])
        if match[1] == "-":
            number = -number
        # Go's parser for unsigned numbers does not accept a sign.
        if _INT64_MIN <= number <= (_UINT64_MAX if not match[1] else _UINT64_MAX >> 1):
            return "int", number
    return _float_or_text(text, plain, _FLOAT)


def _go_int(digits: str) -> int:
    if digits[0] == "0":
        return int(digits, 8 if digits.isdecimal() else 0)      # base 0 reads 0x, 0b and 0o
    # Such a long number is out of range anyway, and converting it would take quadratic time.
    return int(digits) if len(digits) < 40 else 1 << 65


def _float_or_text(text: str, plain: str, pattern: re.Pattern[str]) -> tuple[str, Any]:
    if pattern.fullmatch(plain):
        number = float(plain)
        if math.isfinite(number):
            return "float", number
    return "str", text


def scalar(text: str, tag: str | None, plain: bool) -> Any:
    """Returns the value of a scalar event. Errors: ValueError."""
    if tag is None:
        return resolve(text)[1] if plain else text
    short = tag.removeprefix(_PREFIX)
    if short == tag or short not in (*_RESOLVABLE, "binary"):
        return text
    if short == "binary":
        return base64.b64decode("".join(text.split()), validate=True).decode("utf-8")
    got, value = resolve(text)
    if short == "float" and got == "int":
        return float(value)
    if got != short and not (short == "timestamp" and got == "str" and _TIMESTAMP.match(text)):
        raise ValueError(f"cannot read !!{got} as !!{short}")
    return value


def json_number(number: float) -> float | int:
    """Converts a whole float below 1e21 to an int with the fewest digits, as Go's JSON does.

    Errors: ValueError for infinities and NaN.
    """
    if not math.isfinite(number):
        raise ValueError(f"{number} cannot be represented in JSON")
    if number == int(number) and abs(number) < _FLOAT_INT_MAX:
        return int(Decimal(repr(number)))
    return number


def map_key(key: Any) -> str:
    """Converts a map key to a string as sigs.k8s.io/yaml does. Errors: ValueError."""
    if isinstance(key, str):
        return key
    if isinstance(key, bool):
        return "true" if key else "false"
    if isinstance(key, int):
        if key > _UINT64_MAX >> 1:
            raise ValueError(f"{key} is too large for a map key")
        return str(key)
    if isinstance(key, float):
        return _go_float32_text(key)
    raise ValueError("a map key must be a string, number or boolean, not "
                     + ("null" if key is None else type(key).__name__))  # fmt: skip


def _go_float32_text(number: float) -> str:
    """Returns the shortest text of a float32, like Go's strconv.FormatFloat(x, 'g', -1, 32)."""
    if math.isnan(number):
        return ".nan"
    single = c_float(number).value
    if math.isinf(single):
        return ".inf" if single > 0 else "-.inf"
    candidates = (f"{single:.{digits}e}" for digits in range(17))
    text = next(text for text in candidates if c_float(float(text)).value == single)
    exponent = int(text.partition("e")[2])
    return f"{Decimal(text):f}" if -4 <= exponent < 6 else text


class _Reader:
    """Builds the value of one document from the parser events that `get` returns."""

    def __init__(self, get: Callable[[], Any], warn: Warn, charge: Charge) -> None:
        self.get = get
        self.warn = warn
        self.charge = charge
        self.anchors: dict[str, tuple[Any, int, int]] = {}      # with its nodes and characters
        self.nodes = self.aliased = self.characters = 0

    def value(self, event: Any, depth: int) -> Any:
        line = event.start_mark.line + 1
        if depth > _DEPTH_MAX:
            raise YamlError(f"nested deeper than {_DEPTH_MAX}", line)
        before, characters_before = self.nodes, self.characters
        self.nodes += 1
        if isinstance(event, yaml.AliasEvent):
            return self.alias(event.anchor or "", line)
        if event.anchor:
            self.anchors[event.anchor] = (None, -1, 0)
        result: Any
        if isinstance(event, yaml.ScalarEvent):
            self.characters += len(event.value)
            try:
                result = scalar(event.value, event.tag, event.implicit[0])
            except ValueError as error:
                raise YamlError(str(error), line) from None
            if event.value == "<<" and (event.tag == _PREFIX + "merge" or event.implicit[0]):
                result = _MergeKey("<<")
        elif isinstance(event, yaml.SequenceStartEvent):
            result = self.sequence(depth)
        else:
            result = self.mapping(depth)
        if event.anchor:
            self.anchors[event.anchor] = (
                result, self.nodes - before, self.characters - characters_before)
        return result

    def alias(self, name: str, line: int) -> Any:
        if name not in self.anchors:
            raise YamlError("unknown anchor; put a value that starts with * in quotes", line)
        result, size, characters = self.anchors[name]
        if size < 0:
            raise YamlError(f"anchor '{name}' value contains itself", line)
        self.nodes += size
        self.aliased += size
        part = self.aliased / self.nodes
        if self.aliased > 100 and self.nodes > 1000 and part > _alias_share_max(self.nodes):
            raise YamlError("document contains excessive aliasing", line)
        self.characters += characters
        self.charge(characters + size, line)
        return result

    def sequence(self, depth: int) -> list[Any]:
        out = []
        while not isinstance(event := self.get(), yaml.SequenceEndEvent):
            value = self.value(event, depth + 1)
            out.append(_finish(value, event.start_mark.line + 1))
        return out

    def mapping(self, depth: int) -> dict[str, Any]:
        out: dict[str, Any] = {}
        explicit: set[str] = set()      # overriding a key that came from `<<` causes no warning
        while not isinstance(event := self.get(), yaml.MappingEndEvent):
            line = event.start_mark.line + 1
            key = self.value(event, depth + 1)
            value = _finish(self.value(self.get(), depth + 1), line)
            is_merge = isinstance(key, _MergeKey) and isinstance(event, yaml.ScalarEvent)
            try:
                added = _merge_value(value) if is_merge else {map_key(key): value}
            except ValueError as error:
                raise YamlError(str(error), line) from None
            for name in sorted(explicit.intersection(added)):
                self.warn(line, duplicate_warning(name))
            out |= added
            if is_merge:
                explicit.difference_update(added)
            else:
                explicit.update(added)
        return out


def duplicate_warning(name: str) -> str:
    """Returns the warning for a duplicate key."""
    return f'key "{name}" is set twice in this map; the last value counts'


def _merge_value(value: Any) -> dict[str, Any]:
    """Returns the keys that `<<: value` sets. In a list, the first map that has a key wins."""
    out: dict[str, Any] = {}
    for one in value[::-1] if isinstance(value, list) else [value]:
        if not isinstance(one, dict):
            raise ValueError("`<<` needs a map or a list of maps as its value")
        out |= one
    return out


class _MergeKey(str):
    """A plain `<<`. It means a merge if it is a map key, and is ordinary text anywhere else."""


def _finish(value: Any, line: int) -> Any:
    """Converts a value that is not a map key for JSON. Only a key may be infinite."""
    if isinstance(value, float):
        try:
            return json_number(value)
        except ValueError as error:
            raise YamlError(str(error), line) from None
    return "<<" if isinstance(value, _MergeKey) else value


def _alias_share_max(nodes: int) -> float:
    """Returns go-yaml's limit for the share of a document's nodes that come from aliases."""
    nodes = min(max(nodes, _ALIAS_LOW), _ALIAS_HIGH)
    return 0.99 - 0.89 * (nodes - _ALIAS_LOW) / (_ALIAS_HIGH - _ALIAS_LOW)


def documents(
    text: bytes, warn: Warn, charge: Charge = lambda *_: None
) -> Iterator[tuple[int, Any]]:
    """Yields (line, value) for each document, counting lines from 1. Errors: YamlError."""
    try:
        get = event_reader(text)
        while not isinstance(event := get(), yaml.StreamEndEvent):
            if isinstance(event, yaml.DocumentStartEvent):
                root = get()
                line = root.start_mark.line + 1
                yield line, _finish(_Reader(get, warn, charge).value(root, 0), line)
    except yaml.YAMLError as error:
        mark = getattr(error, "problem_mark", None) or getattr(error, "context_mark", None)
        reason = getattr(error, "problem", None) or str(error).splitlines()[0]
        raise YamlError(f"not YAML: {reason}", mark.line + 1 if mark else 1) from None
    except UnicodeError as error:
        raise YamlError(f"not text: {error}", 1) from None
