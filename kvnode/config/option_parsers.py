"""Parsers and checks for the options in config/options.

A parser accepts text or a value from the config file. Parsers and checks raise ValueError.
"""

import re
from collections.abc import Callable
from math import ceil, inf
from typing import Any

from kvnode.base import limits
from kvnode.base.connections import ports
from kvnode.base.files.folders import parse_output_path
from kvnode.base.text.booleans import BOOLEANS


def parse_text(value: object) -> str:
    """Parses text. A number in the config file is converted to text."""
    if isinstance(value, bool) or not isinstance(value, (str, int, float)):
        raise ValueError("must be text")
    return str(value)


def parse_path(value: object) -> str:
    """Parses a path at which the node creates files."""
    return parse_output_path(parse_text(value))


def parse_paths(value: object) -> tuple[str, ...]:
    """Parses a list of such paths as `parse_path` takes."""
    return tuple(map(parse_path, parse_list(value)))


def parse_level(value: object) -> str:
    """Parses a log level, ignoring case."""
    text = parse_text(value).lower()
    return "warn" if text == "warning" else text


def parse_count(value: object) -> int:
    """Parses an integer in Go's syntax: 1000, 1_000, 0x3e8 or 01750."""
    text = re.sub(r"^([+-]?0)(?=\d)", r"\1o", str(value))  # Python writes octal 01750 as 0o1750
    try:
        return int(text, base=0)
    except ValueError:
        raise ValueError("must be an integer") from None


def parse_natural(value: object) -> int:
    """Parses an integer that is not negative."""
    number = parse_count(value)
    if number < 0:
        raise ValueError("must be 0 or more")
    return number


def parse_flag(value: object) -> bool:
    """Parses true or false. Like Go, it also accepts 1, t, 0 and f."""
    text = str(value).lower()
    if text not in BOOLEANS:
        raise ValueError("must be true or false")
    return BOOLEANS[text]


_SIZE = re.compile(r"([-+0-9._]+)\s*(B|[KMGTP]i?B?)", re.IGNORECASE | re.ASCII)
_DECIMAL = re.compile(r"[0-9]{1,18}\.[0-9]{1,18}")
_UNIT_BYTES = {"B": 1, "K": 1 << 10, "M": 1 << 20, "G": 1 << 30, "T": 1 << 40, "P": 1 << 50}


def parse_size(value: object) -> int:
    """Parses a number of bytes, or a size such as 64MiB, 256Mi or 1.5G.

    K, M, G, T and P are powers of 1024. A fraction of a byte is rounded up, because 0 often
    means "off".
    """
    match = _SIZE.fullmatch(value) if isinstance(value, str) else None
    number, unit = match.groups() if match else (value, "B")
    unit_bytes = _UNIT_BYTES[unit[0].upper()]
    if match and _DECIMAL.fullmatch(match[1]):
        return ceil(float(match[1]) * unit_bytes)
    try:
        return parse_count(number) * unit_bytes
    except ValueError:
        raise ValueError("must be a number of bytes, or a size such as 64MiB") from None


def parse_list(value: object) -> tuple[str, ...]:
    """Parses comma-separated values, or a list in the config file."""
    items = value if isinstance(value, (list, tuple)) else str(value).split(",")
    return tuple(str(item).strip() for item in items if str(item).strip())


def parse_urls(value: object) -> tuple[str, ...]:
    """Parses a list of URLs and removes duplicates."""
    return tuple(dict.fromkeys(map(ports.plain_url, parse_list(value))))


# --- checks ---------------------------------------------------------------------------------------


def one_of(*words: str) -> Callable[[Any], None]:
    """Returns a check that a value is one of `words`."""

    def check(value: str) -> None:
        if value not in words:
            *rest, last = filter(None, words)
            raise ValueError(f"must be {', '.join(rest)} or {last}" if rest else f"must be {last}")

    return check


def between(low: float, high: float = inf) -> Callable[[Any], None]:
    """Returns a check that a number is within the inclusive bounds."""

    def check(value: float) -> None:
        if not low <= value <= high:
            bound = f"from {low} to {high}" if high != inf else f"at least {low}"
            raise ValueError(f"must be {bound}")

    return check


def within(low: float, high: float = inf, unset: float | None = None) -> Callable[[Any], Any]:
    """Returns an `Option.fit` that clamps a value. A value of 0 or less means `unset`, if given."""

    def fit(value: float) -> float:
        if unset is not None and value <= 0:
            return unset
        return min(max(value, low), high)

    return fit


def check_rate(value: int) -> None:
    """Checks that a rate is 0, or high enough for a snapshot to finish."""
    if value and value < limits.SNAPSHOT_RATE_LEAST:
        raise ValueError(f"must be 0 (no limit) or at least {limits.SNAPSHOT_RATE_LEAST >> 10}KiB")


def urls_of(*schemes: str) -> Callable[[Any], None]:
    """Returns a check that all URLs are valid and have one of these schemes."""

    def check(value: tuple[str, ...]) -> None:
        for url in value:
            ports.parse_url(url, schemes)

    return check


def check_listen_urls(value: tuple[str, ...]) -> None:
    """Checks URLs to listen on. For a Unix socket, the node creates a file."""
    for url in value:
        address = ports.parse_url(url, ports.SCHEMES)
        if address.is_unix:
            parse_output_path(address.host)


def check_native_urls(value: tuple[str, ...]) -> None:
    """Checks that the value is a list of tcp:// URLs, or the word off."""
    if value != ("off",):
        urls_of("tcp")(value)


def check_name(value: str) -> None:
    """Checks that a member's name can be written in --initial-cluster."""
    if not re.fullmatch(r"[^\s,=]([^,=]*[^\s,=])?", value):
        raise ValueError("must have no comma, no = and no space around it")
