"""Parses durations in Go's syntax, for the flags of nodes and clients."""

from __future__ import annotations

import re

_DURATION = re.compile(r"(\d+(?:\.\d*)?|\.\d+)(ns|us|µs|ms|s|m|h)")
_SECONDS = {"ns": 1e-9, "us": 1e-6, "µs": 1e-6, "ms": 1e-3, "s": 1.0, "m": 60.0, "h": 3600.0}


def parse_duration(value: object) -> float:
    """Converts 1h30m, -300ms or 0 to seconds. Errors: ValueError.

    As in etcd, an integer in the config file means nanoseconds.
    """
    if isinstance(value, int) and not isinstance(value, bool):
        return value / 1e9
    text = str(value)
    sign = -1.0 if text.startswith("-") else 1.0
    text = text[1:] if text.startswith(("-", "+")) else text
    if text == "0":
        return 0.0
    parts = _DURATION.findall(text)
    if not parts or "".join(number + unit for number, unit in parts) != text:
        raise ValueError("must be a duration with a unit, such as 300ms, 10m or 1h30m")
    return sign * sum(float(number) * _SECONDS[unit] for number, unit in parts)
