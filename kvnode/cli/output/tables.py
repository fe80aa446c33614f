"""Formats rows and sizes as etcdctl does, for the commands that describe a cluster."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from kvnode.cli.output.formats import go_text
from kvnode.cli.output.responses import Output


def draw(head: Sequence[str], rows: list[list[str]]) -> str:
    """Draws a table. Headings are centred and in capitals, and cells are right-aligned."""
    heads = [cell.upper() for cell in head]
    widths = [max(map(len, column)) for column in zip(heads, *rows, strict=True)]

    def rule(left: str, middle: str, right: str) -> str:
        return left + middle.join("─" * (width + 2) for width in widths) + right

    def line(cells: Sequence[str]) -> str:
        return "│ " + " │ ".join(cells) + " │"

    def centred(cell: str, width: int) -> str:
        return (" " * ((width - len(cell)) // 2) + cell).ljust(width)

    lines = [rule("┌", "┬", "┐"), line([*map(centred, heads, widths)]), rule("├", "┼", "┤")]
    lines += [line([*map(str.rjust, row, widths)]) for row in rows]
    return "\n".join([*lines, rule("└", "┴", "┘")])


def row_lines(out: Output, head: Sequence[str], rows: Iterable[Iterable[object]]) -> list[str]:
    """Formats rows as a table for -w table, and otherwise as comma-separated lines."""
    cells = [[*map(go_text, row)] for row in rows]
    return [draw(head, cells)] if out.name == "table" else [", ".join(row) for row in cells]


def human_bytes(size: int) -> str:
    """Formats 20480 as 20 kB. Units are powers of 1000, and numbers below 10 get one decimal."""
    if size < 1000:
        return f"{size} B"
    units = ("B", "kB", "MB", "GB", "TB", "PB", "EB")
    power = min((len(str(size)) - 1) // 3, len(units) - 1)
    number = int(size / 1000**power * 10 + 0.5) / 10  # rounds a half up, unlike `round`
    decimals = 1 if number < 10 else 0
    return f"{number:.{decimals}f} {units[power]}"
