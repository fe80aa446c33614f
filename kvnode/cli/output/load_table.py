"""Formats the load of a cluster for people."""

from collections.abc import Callable, Iterable, Sequence
from datetime import timedelta
from textwrap import TextWrapper

from kvnode.base.text.sizes import format_size
from kvnode.client.load import ClientLoad, ClusterLoad, KeyLoad, RateLimit

_NAME_WIDTH_MIN = 8
_NAME_WIDTH_MAX = 24
_KEY_WIDTH_MIN = 24
_LIMITED_MARK = "*"


def _count(value: float) -> str:
    """Takes at most four characters, up to a billion."""
    unit = ""
    if value >= 999_500:
        value, unit = value / 1e6, "M"
    elif value >= 9_999.5:
        value, unit = value / 1e3, "k"
    return (f"{value:.1f}".removesuffix(".0") if value < 10 else f"{value:.0f}") + unit


def _size(value: float) -> str:
    return format_size(round(value)).replace(" ", "")


_NUMBERS: dict[str, tuple[str, Callable[[float], str]]] = {
    "connections": ("CONN", _count),
    "reads": ("READ", _count),
    "writes": ("WRITE", _count),
    "errors": ("ERR", _count),
    "bytes": ("BYTES", _size),
    "work": ("WORK", _count),
    "watches": ("WATCH", _count),
    "watch_lag": ("LAG", _count),
    "leases": ("LEASE", _count),
}
"""The heading and the format of each column."""


def client_lines(clients: Sequence[ClientLoad], texts: Sequence[str], width: int) -> list[str]:
    """Returns a table that starts with these of "user", "address" and "name".

    Names are cut to fit `width`. Users and addresses never are, because the operator copies them
    into `kvnode limit`. If the table is still too wide, each client's numbers get their own line.
    """
    numbers = [_number_column(clients, name) for name in _NUMBERS]
    legend = "READ, WRITE, ERR, BYTES and WORK are per second."
    if any(client.limited for client in clients):
        numbers.append(["", *(_LIMITED_MARK if client.limited else "" for client in clients)])
        legend += f" {_LIMITED_MARK} means limited."
    for name_width in range(_NAME_WIDTH_MAX, _NAME_WIDTH_MIN - 1, -1):
        columns = [_aligned(_text_cells(clients, text, name_width), str.ljust) for text in texts]
        for gap in ("  ", " "):
            lines = _lines(columns + numbers, gap)
            if max(map(len, lines)) <= width:
                return [*lines, legend]
    labels = _lines([_text_cells(clients, text, _NAME_WIDTH_MAX) for text in texts])
    lines = []
    for label, values in zip(labels, _lines(numbers), strict=True):
        lines += [*wrapped([label], width), f"    {values}"]
    return [*lines, legend]


def key_lines(keys: Sequence[KeyLoad], heading: str, width: int) -> list[str]:
    """Returns a table of keys or prefixes. One that exceeds `width` goes on in the next line."""
    head, *rows = _lines([_number_column(keys, name) for name in ("reads", "writes", "bytes")])
    room = max(width - len(head) - 2, _KEY_WIDTH_MIN)
    lines = [f"{head}  {heading.upper()} (from samples)"]
    for values, row in zip(rows, keys, strict=True):
        for at in range(0, len(row.key), room):
            lines.append(f"{'' if at else values:{len(head)}}  {row.key[at : at + room]}")
    return [*lines, "The numbers are per second."]


def wrapped(texts: Iterable[str], width: int) -> list[str]:
    """Breaks the texts into lines, but only at spaces, so that a name can be copied."""
    wrapper = TextWrapper(width, break_long_words=False, break_on_hyphens=False)
    return [line for text in texts for line in wrapper.wrap(text)]


def limit_line(limit: RateLimit) -> str:
    """Says whom a limit applies to, and where it is in force."""
    target = f"User {limit.user}" if limit.user else f"Address {limit.address}"
    places = [f"{name} (partly)" if name in limit.missing else name for name in limit.members]
    line = (
        f"{target} is limited to {limit.rate}/s per gateway ({limit.total_rate}/s in total) for "
        f"{timedelta(seconds=round(limit.seconds_left))} on {', '.join(places)}"
    )
    if absent := [name for name in limit.missing if name not in limit.members]:
        line += f", but is not known to be on {', '.join(absent)}"
    return f"{line}. Waiting: {limit.waiting}, refused: {limit.refused}."


def problem_lines(load: ClusterLoad) -> list[str]:
    """Names the members whose answers are missing."""
    return [
        f"Warning: member {member.name}: {member.problem}"
        for member in load.members
        if member.problem
    ]


def _text_cells(clients: Sequence[ClientLoad], text: str, name_width: int) -> list[str]:
    cells = [getattr(client, text) or "-" for client in clients]
    if text == "name":
        cells = [
            cell if len(cell) <= name_width else cell[: name_width - 1] + "…" for cell in cells
        ]
    return [text.upper(), *cells]


def _number_column(rows: Sequence[ClientLoad | KeyLoad], name: str) -> list[str]:
    heading, format_cell = _NUMBERS[name]
    return _aligned([heading, *(format_cell(getattr(row, name)) for row in rows)], str.rjust)


def _aligned(cells: list[str], pad: Callable[[str, int], str]) -> list[str]:
    width = max(map(len, cells))
    return [pad(cell, width) for cell in cells]


def _lines(columns: list[list[str]], gap: str = "  ") -> list[str]:
    return [gap.join(row).rstrip() for row in zip(*columns, strict=True)]
