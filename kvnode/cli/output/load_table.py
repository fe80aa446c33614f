"""Formats the load of a cluster for people. Caller: `kvnode top` and `kvnode limit`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import timedelta

from kvnode.base.text.sizes import format_size
from kvnode.client.load import ClientLoad, ClusterLoad, KeyLoad, RateLimit

_NAME_WIDTH = 24


def _count(value: float) -> str:
    if value >= 100_000:
        return f"{value / 1e6:.1f}M" if value >= 1e6 else f"{value / 1e3:.0f}k"
    return f"{value:.1f}".removesuffix(".0") if value < 10 else f"{value:.0f}"


def _size(value: float) -> str:
    return format_size(round(value))


_NUMBERS: dict[str, tuple[str, Callable[[float], str]]] = {
    "connections": ("CONNS", _count),
    "reads": ("READS/S", _count),
    "writes": ("WRITES/S", _count),
    "errors": ("ERRORS/S", _count),
    "bytes": ("BYTES/S", _size),
    "work": ("WORK/S", _count),
    "watches": ("WATCHES", _count),
    "watch_lag": ("LAG", _count),
    "leases": ("LEASES", _count),
}
"""The heading and the format of each column."""


def client_lines(clients: Sequence[ClientLoad], texts: Sequence[str]) -> list[str]:
    """Returns a table that starts with these of "user", "address" and "name"."""
    columns = []
    for text in texts:
        width = _NAME_WIDTH if text == "name" else None  # a limit needs the others in full
        cells = [getattr(client, text)[:width] or "-" for client in clients]
        columns.append(_aligned([text.upper(), *cells], str.ljust))
    columns += [_number_column(clients, name) for name in _NUMBERS]
    columns.append(["", *("limited" if client.limited else "" for client in clients)])
    return _lines(columns)


def key_lines(keys: Sequence[KeyLoad], heading: str) -> list[str]:
    """Returns a table of keys or prefixes."""
    columns = [_number_column(keys, name) for name in ("reads", "writes", "bytes")]
    return _lines([*columns, [f"{heading.upper()} (from samples)", *(row.key for row in keys)]])


def limit_line(limit: RateLimit) -> str:
    """Says whom a limit applies to, and where it is in force."""
    target = f"User {limit.user}" if limit.user else f"Address {limit.address}"
    places = [f"{name} (partly)" if name in limit.missing else name for name in limit.members]
    line = (
        f"{target} is limited to {limit.rate}/s per gateway for "
        f"{timedelta(seconds=round(limit.seconds_left))} on {', '.join(places)}"
    )
    if absent := [name for name in limit.missing if name not in limit.members]:
        line += f", but is not known to be on {', '.join(absent)}"
    return f"{line}. Waiting: {limit.waiting}, refused: {limit.refused}."


def problem_lines(load: ClusterLoad) -> list[str]:
    """Names the members whose answers are missing."""
    return [f"Warning: member {one.name}: {one.problem}" for one in load.members if one.problem]


def _number_column(rows: Sequence[ClientLoad | KeyLoad], name: str) -> list[str]:
    heading, format_cell = _NUMBERS[name]
    return _aligned([heading, *(format_cell(getattr(row, name)) for row in rows)], str.rjust)


def _aligned(cells: list[str], pad: Callable[[str, int], str]) -> list[str]:
    width = max(map(len, cells))
    return [pad(cell, width) for cell in cells]


def _lines(columns: list[list[str]]) -> list[str]:
    return ["  ".join(row).rstrip() for row in zip(*columns, strict=True)]
