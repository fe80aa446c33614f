"""Draws the README's curves as SVG: one panel for each measure, both axes logarithmic."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from math import ceil, floor, log10
from statistics import median

from bench.harness.rows import Row

COLOURS = {"etcd": "#b45309", "kvnode": "#2563eb"}
COLUMNS = 2
WIDTH, HEIGHT = 400, 230  # pixels of a panel
LEFT, RIGHT, TOP, BOTTOM = 70, 335, 35, 185  # its plot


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
    curves = {
        "etcd": [median(row.baseline) for row in rows],
        "kvnode": [median(row.kvnode) for row in rows],
    }
    values = [value for curve in curves.values() for value in curve]
    low, high = floor(log10(min(values))), floor(log10(max(values))) + 1
    xs = [round(LEFT + (RIGHT - LEFT) * log10(count) / log10(in_flight[-1])) for count in in_flight]

    def y(value: float) -> int:
        return round(BOTTOM - (BOTTOM - TOP) * (log10(value) - low) / (high - low))

    yield f'<text x="{LEFT}" y="22" font-size="14" font-weight="bold">{title}</text>'
    for tick in (10**power for power in range(low, high + 1)):
        yield f'<path d="M{LEFT} {y(tick)}H{RIGHT}" stroke="#e5e7eb"/>'
        yield f'<text x="{LEFT - 8}" y="{y(tick) + 4}" text-anchor="end">{tick:,}</text>'
    for x, count in zip(xs, in_flight, strict=True):
        yield f'<text x="{x}" y="{BOTTOM + 17}" text-anchor="middle">{count:,}</text>'
    yield (
        f'<text x="{(LEFT + RIGHT) // 2}" y="{BOTTOM + 33}" text-anchor="middle">'
        "requests in flight</text>"
    )
    for name, curve in curves.items():
        points = list(zip(xs, map(y, curve), strict=True))
        yield (
            f'<polyline points="{" ".join(f"{a},{b}" for a, b in points)}" fill="none" '
            f'stroke="{COLOURS[name]}" stroke-width="2"/>'
        )
        for a, b in points:
            yield f'<circle cx="{a}" cy="{b}" r="3" fill="{COLOURS[name]}"/>'
        yield f'<text x="{RIGHT + 8}" y="{y(curve[-1]) + 4}" fill="{COLOURS[name]}">{name}</text>'
