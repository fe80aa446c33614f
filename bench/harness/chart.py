"""Draws the README's figures as SVG: a panel of bars for each measure.

The bars of a panel start at zero and share a linear scale, so four times the value is four times
the height. Each bar shows its value, because the smallest are only a pixel high.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from math import ceil
from statistics import median

from bench.harness.rows import Row
from kvnode.loadgen.output.summary import PRODUCT_COLOURS
from kvnode.loadgen.results import figure

COLUMNS = 2
WIDTH, HEIGHT = 400, 230  # pixels of a panel
LEFT, RIGHT, TOP, BOTTOM = 20, 380, 50, 185  # its plot
BAR_WIDTH = 40


def chart(panels: Mapping[str, Sequence[Row]], in_flight: Sequence[int]) -> str:
    """Returns the picture. Each panel has a title, and a row for each number in `in_flight`."""
    svg = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{COLUMNS * WIDTH}" '
        f'height="{ceil(len(panels) / COLUMNS) * HEIGHT}" font-family="sans-serif" font-size="12" '
        'fill="#1f2937">',
        '<rect width="100%" height="100%" fill="#fff"/>',
    ]
    for number, (title, rows) in enumerate(panels.items()):
        line, column = divmod(number, COLUMNS)
        svg += [
            f'<g transform="translate({column * WIDTH} {line * HEIGHT})">',
            *_panel(title, rows, in_flight),
            "</g>",
        ]
    return "\n".join([*svg, "</svg>\n"])


def _panel(title: str, rows: Sequence[Row], in_flight: Sequence[int]) -> Iterator[str]:
    pairs = [(median(row.baseline), median(row.kvnode)) for row in rows]
    pixels_per_unit = (BOTTOM - TOP) / max(map(max, pairs))
    yield f'<text x="{LEFT}" y="22" font-size="14" font-weight="bold">{title}</text>'
    for line, (name, colour) in enumerate(PRODUCT_COLOURS.items()):
        yield f'<circle cx="{LEFT + 5}" cy="{TOP + 18 * line - 4}" r="5" fill="{colour}"/>'
        yield f'<text x="{LEFT + 15}" y="{TOP + 18 * line}">{name}</text>'
    for number, (count, pair) in enumerate(zip(in_flight, pairs, strict=True)):
        middle = LEFT + (RIGHT - LEFT) * (number + 0.5) / len(pairs)
        edges = middle - BAR_WIDTH, middle
        for x, value, colour in zip(edges, pair, PRODUCT_COLOURS.values(), strict=True):
            height = value * pixels_per_unit
            yield (
                f'<rect x="{x:g}" y="{BOTTOM - height:.1f}" width="{BAR_WIDTH}" '
                f'height="{height:.1f}" fill="{colour}"/>'
            )
            yield _label(x + BAR_WIDTH / 2, BOTTOM - height - 4, figure(value))
        yield _label(middle, BOTTOM + 17, f"{count:,}")
    yield _label(WIDTH / 2, BOTTOM + 33, "requests in flight")


def _label(x: float, y: float, text: str) -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" font-size="11" text-anchor="middle">{text}</text>'
