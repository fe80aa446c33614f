"""Says which type a text has for the readers of YAML and JSON.

This module must work without the optional packages, so it uses no YAML parser.
"""

import json
import re
from contextlib import suppress
from typing import Any, NamedTuple

from kvnode.client.recipes.key_types import BOOLEAN, NULL, NUMBER, TEXT, UNQUOTED

YAML_WORDS = {
    spelling: word
    for word in ("true", "false", "null")
    for spelling in (word, word.title(), word.upper())
} | {"~": "null"}
"""The JSON for each of YAML 1.2's spellings. An empty value is null in YAML, but text here."""
_JSON_DEPTH_MAX = 150  # an import reads no deeper YAML
_BRACKETS_DEEP_MAX = 40  # with the depth of its key, a value stays within what an import reads
_PLAIN_NUMBER = re.compile(r"(?!-0\Z)-?(0|[1-9][0-9]*)(\.0|\.[0-9]*[1-9])?")
"""Other spellings would not survive a parser: 1.10 becomes 1.1, and 010 becomes 8."""
_JSON_START = re.compile(rb'\s*(["\[{0-9-]|true|false|null)')  # faster than a failed parse
_DIGITS_MAX = 15  # Helm and JavaScript read every number as a double
_SPELLINGS = re.compile(
    r"""(|~|null|Null|NULL) | (true|True|TRUE|false|False|FALSE)
    | ( [-+]? (?=\.?[0-9]) (?:0|[1-9][0-9]*|) (?:\.[0-9]*)? (?:[eE][-+]?[0-9]+)?
        | 0x[0-9a-fA-F]{1,256} | 0o[0-7]{1,256} )
    | ((?i: yes|no|on|off ))
    | ((?i: [-+]? (?: \.inf|\.nan | 0b[01_]+ | 0o[0-7_]+ | 0x[0-9a-f_]+
        | [0-9][0-9_]* (?::[0-5]?[0-9])*+ (?:\.[0-9_]* (?:e[-+]?[0-9]+)?)? )))
    | ( [yYnN=] | :[\w./-]+ | [-+]? (?=[._]*+[0-9]) [0-9_]*+ (?:,[0-9_,]*+)?+ (?:\.[0-9_]*+)?+
        (?:[eE][-+]?[0-9_]+)? | [0-9]{4}-[0-9][0-9]?-[0-9][0-9]?
        (?:[Tt\ ]\ *+[0-9][0-9]?:[0-9:.]*[0-9] (?:\ ?Z|\ ?[-+][0-9:]*[0-9])?)? )""",
    re.VERBOSE | re.ASCII,
)
_DECIMAL = re.compile(r"\+?(-?)([0-9]*)(\.[0-9]*)?(.*)")


class Spelling(NamedTuple):
    """What a value without quotes is. `kind` is a KIND of key_types."""

    kind: str
    in_yaml_1_2: bool
    """Whether YAML 1.2 gives it this type. Otherwise only some parsers do: YAML 1.1 reads off as
    false, Go reads 2027-3-9 as a time, and Ruby reads 80,443 as a number."""


_SPELLING_OF_GROUP = (
    *(Spelling(kind, in_yaml_1_2=True) for kind in (TEXT, NULL, BOOLEAN, NUMBER)),
    *(Spelling(kind, in_yaml_1_2=False) for kind in (BOOLEAN, NUMBER, UNQUOTED)),
)


def spelling_of(text: str) -> Spelling:
    """Returns what `text` is if it stands in YAML without quotes."""
    match = _SPELLINGS.fullmatch(text)
    return _SPELLING_OF_GROUP[match.lastindex or 0 if match else 0]


def has_exponent(number: str) -> bool:
    """Returns whether a number is like 1e3, which YAML 1.1 reads as text."""
    return "e" in number.lower() and not number.startswith("0x")


def json_number(text: str) -> str:
    """Returns the JSON for a number of YAML 1.2. It keeps the digits of a decimal one."""
    if text.startswith(("0x", "0o")):
        return str(int(text, 0))
    sign, whole, fraction, exponent = _DECIMAL.findall(text)[0]
    return f"{sign}{whole or 0}{'.0' if fraction == '.' else fraction}{exponent}"


def is_json(value: bytes) -> bool:
    """Returns whether a value is JSON that an import can have written."""
    if not _JSON_START.match(value):
        return False
    try:
        tree = json.loads(value.decode(), parse_int=_NumberText, parse_float=_NumberText)
        _compact_json(tree, _JSON_DEPTH_MAX).encode()  # refuses NaN, and half of a surrogate pair
    except ValueError, RecursionError:
        return False
    return True


def is_literal(text: str) -> bool:
    """Returns whether a reader takes a value without metadata for JSON, apart from a list."""
    if text.isdigit() and text.isascii() and text[0] != "0":  # the usual case needs no pattern
        return len(text) <= _DIGITS_MAX
    if _PLAIN_NUMBER.fullmatch(text):
        return len(text.lstrip("-").replace(".", "")) <= _DIGITS_MAX
    return text in ("true", "false", "null", "{}")


class _NumberText(str):
    """A number in JSON, as it was written."""


def is_list(text: str) -> bool:
    """Returns whether this is a list in exactly the JSON that an import writes."""
    if text.startswith("["):
        with suppress(ValueError, RecursionError):
            items = json.loads(text, parse_int=_NumberText, parse_float=_NumberText)
            return _compact_json(items, _BRACKETS_DEEP_MAX) == text
    return False


def _compact_json(tree: Any, levels: int) -> str:
    """Unlike `json.dumps`, it keeps the spelling of numbers. Errors: ValueError."""
    if isinstance(tree, _NumberText):
        return tree
    if not isinstance(tree, dict | list):
        return json.dumps(tree, ensure_ascii=False, allow_nan=False)
    if not levels:
        raise ValueError("the value is nested too deeply")
    if isinstance(tree, list):
        return "[" + ",".join(_compact_json(item, levels - 1) for item in tree) + "]"
    entries = (":".join(_compact_json(part, levels - 1) for part in pair) for pair in tree.items())
    return "{" + ",".join(entries) + "}"
