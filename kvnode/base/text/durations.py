"""Parses durations in Go's syntax, for the flags of nodes and clients."""

import re

_DURATION = re.compile(r"((?<!\d)\d+(?:\.\d*)?|\.\d+)([a-zµ]+)", re.ASCII)
_SECONDS = {"ns": 1e-9, "us": 1e-6, "µs": 1e-6, "ms": 1e-3, "s": 1.0, "m": 60.0, "h": 3600.0}
_SECONDS_WITH_DAYS = _SECONDS | {"d": 86400.0, "w": 604800.0}


def parse_duration(value: object, days: bool = False) -> float:
    """Converts 1h30m, -300ms or 0 to seconds. Errors: ValueError.

    As in etcd, an integer in the config file means nanoseconds.
    days: also accept d (24 hours) and w, which etcd's flags refuse.
    """
    if isinstance(value, int) and not isinstance(value, bool):
        return value / 1e9
    text = str(value)
    sign = -1.0 if text.startswith("-") else 1.0
    text = text[1:] if text.startswith(("-", "+")) else text
    if text == "0":
        return 0.0
    units = _SECONDS_WITH_DAYS if days else _SECONDS
    parts = [(number, unit) for number, unit in _DURATION.findall(text) if unit in units]
    if not parts or "".join(number + unit for number, unit in parts) != text:
        raise ValueError("must be a duration with a unit, such as 300ms, 10m or 1h30m")
    return sign * sum(float(number) * units[unit] for number, unit in parts)
