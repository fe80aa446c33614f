"""Formats rows as etcdctl does, for the commands that describe a cluster."""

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

    lines = [
        rule("┌", "┬", "┐"),
        line([*map(centred, heads, widths, strict=True)]),
        rule("├", "┼", "┤"),
    ]
    lines += [line([*map(str.rjust, row, widths, strict=True)]) for row in rows]
    return "\n".join([*lines, rule("└", "┴", "┘")])


def row_lines(out: Output, head: Sequence[str], rows: Iterable[Iterable[object]]) -> list[str]:
    """Formats rows as a table for -w table, and otherwise as comma-separated lines."""
    cells = [[*map(go_text, row)] for row in rows]
    return [draw(head, cells)] if out.name == "table" else [", ".join(row) for row in cells]
