"""Reads and prints times and periods.

    time      2027-01-05T12:00Z   2027-01-05T13:00:30.250+01:00   2027-01-05 12:00:00 UTC
    period    90s   15m   2h   7d   1h30m

Where a time is expected, a period means that long ago, by this machine's clock. Nothing is guessed:
a time needs its zone, a period needs its unit, and a plain number is always a revision.
"""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import UTC, datetime, timedelta

from kvnode.base.text.durations import parse_duration

When = int | datetime | timedelta | str
"""A revision or a time. A time is a datetime with a zone, a timedelta (that long ago), or text."""

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND = timedelta(milliseconds=1)
_YEAR = timedelta(days=365)
# `fromisoformat` alone reads 12.5 as 12:00:00.5, and any character as the T.
_TIME = (
    r"(?a)(\d{4}-?(?:\d\d-?\d\d|W\d\d-?\d))(?:[T ](\d\d(?::?\d\d(?::?\d\d(?:[.,]\d+)?)?)?)"
    r" ?(Z|UTC|[+-]\d\d(?::?[0-5]\d)?)?)?"
)
_A_TIME = "a time such as 2027-01-05T12:00Z, or a period such as 15m, 2h or 7d"


def _maybe_period_seconds(text: str) -> float | None:
    """A period is a duration that has a unit, and no sign."""
    if text == "0" or text.startswith(("+", "-")):
        return None
    try:
        return parse_duration(text, days=True)
    except ValueError:
        return None


def parse_period(text: str) -> timedelta:
    """Parses numbers with the units ms, s, m, h, d (24 hours) and w. Errors: ValueError."""
    seconds = _maybe_period_seconds(text)
    if seconds is None:
        raise ValueError("must be a period such as 15m, 2h or 7d")
    if seconds > timedelta.max.total_seconds() / 2:
        raise ValueError("must be a shorter period")
    return timedelta(seconds=seconds)


def parse_time(text: str) -> datetime:
    """Parses ISO 8601, what `format_time` prints, or a period. Errors: ValueError."""
    return _parse_time(text, _A_TIME)


def parse_when(text: str) -> int | datetime:
    """Parses a revision, or else a time as `parse_time` does. Errors: ValueError."""
    if not re.fullmatch(r"[+-]?[0-9]+", text):
        return _parse_time(text, f"a revision, {_A_TIME}")
    if not -1 << 63 <= int(text) < 1 << 63:
        raise ValueError("value out of range")
    return int(text)


def maybe_meant_time(number: int) -> datetime | None:
    """Returns the time that a number may stand for, from ten years ago to a year ahead.

    It knows Unix times in seconds, milliseconds, microseconds and nanoseconds, and 202701051200.
    A bare date such as 20270105 is left out, because many stores reach that revision.
    """
    readings = [from_ms(number * 1000 // per_second) for per_second in (1, 10**3, 10**6, 10**9)]
    digits = str(number)
    with suppress(ValueError):
        readings.append(datetime.fromisoformat(f"{digits[:8]}T{digits[8:]}Z"))
    now = datetime.now(UTC)
    return next((time for time in readings if now - 10 * _YEAR < time < now + _YEAR), None)


def _parse_time(text: str, expected: str) -> datetime:
    if _maybe_period_seconds(text) is not None:
        return as_time(parse_period(text))
    match = re.fullmatch(_TIME, text.upper())
    if not match or text.isdecimal():
        raise ValueError(f"must be {expected}")
    day, clock, zone = match.groups()
    if not zone:
        start = f"{day}T{clock or '00:00'}"
        quotes = "" if clock else "; put a time with spaces in quotes"
        raise ValueError(f"must have a time zone, as in {start}Z (UTC) or {start}+01:00{quotes}")
    try:
        return datetime.fromisoformat(f"{day}T{clock}{zone.replace('UTC', 'Z')}").astimezone(UTC)
    except ValueError, OverflowError:
        raise ValueError("must be a date and a time that exist") from None


def as_time(time: datetime | timedelta | str) -> datetime:
    """Returns any form of a time as a datetime with a zone. Errors: ValueError."""
    if isinstance(time, str):
        return parse_time(time)
    if isinstance(time, datetime):
        if time.utcoffset() is None:
            raise ValueError("must have a time zone, such as datetime.UTC")
        return time
    if time < timedelta(0):
        raise ValueError("must not be negative: a period means that long ago")
    try:
        return datetime.now(UTC) - time
    except OverflowError:
        raise ValueError("must be a shorter period") from None


def to_ms(time: datetime) -> int:
    """Returns the milliseconds since 1970 in UTC, rounded down."""
    return (time - _EPOCH) // _MILLISECOND


def from_ms(time_ms: int) -> datetime:
    """The reverse of `to_ms`. A time outside the years 1 to 9999 becomes the nearest one inside."""
    try:
        return _EPOCH + time_ms * _MILLISECOND
    except OverflowError:
        return (datetime.max if time_ms > 0 else datetime.min).replace(tzinfo=UTC)


def just_before(time: datetime) -> datetime:
    """Returns the last millisecond before the one that holds `time`."""
    return from_ms(to_ms(time) - 1)


def format_time(time: datetime) -> str:
    """Returns a time for people: 2027-01-05 14:03:11.250 UTC.

    It is as exact as a stamp, so that a time that is pasted into --at selects the same change.
    """
    return time.astimezone(UTC).isoformat(" ", "milliseconds").replace("+00:00", " UTC")


def format_iso(time: datetime) -> str:
    """Returns a time for programs, as exact as a stamp: 2027-01-05T14:03:11.250Z."""
    return time.astimezone(UTC).isoformat("T", "milliseconds").replace("+00:00", "Z")
