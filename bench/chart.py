"""Draws the README's chart from the tables in docs/benchmarks.md: python -m bench.chart"""

from __future__ import annotations

from bench.common import ROOT

BARS = {    # each bar's label and row name; the first row with that name is used
    "Writes, 1 member, 1,000 in flight": "gRPC Put, h2load 10 x 100",
    "Writes, 3 members, 1,000 in flight": "3 members: gRPC Put, h2load 10 x 100",
    "Writes, 3 members, one at a time": "3 members: gRPC Put, h2load 1 x 1",
    "Reads, 1 member, 1,000 in flight": "gRPC Range, h2load 10 x 100",
    "Reads, 3 members, 1,000 in flight": "3 members: gRPC Range, h2load 10 x 100, at the leader",
    "Watch events, 100 watchers": "watch, 1 writer, 100 watchers on a prefix, events",
}
LEFT, TOP, STEP, LONGEST = 270, 45, 32, 460     # pixels
RATIO_COLUMN = 6


def main() -> None:
    """Writes docs/images/benchmark.svg."""
    lines = (ROOT / "docs/benchmarks.md").read_text().splitlines()
    rows = [next(line for line in lines if line.startswith(f"| {name} |"))
            for name in BARS.values()]
    ratios = [float(row.split("|")[RATIO_COLUMN]) for row in rows]
    scale, bottom = LONGEST / max(ratios), TOP + STEP * len(BARS)
    svg = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="800" height="{bottom + 28}" '
        'font-family="sans-serif" font-size="14" fill="#1f2937">',
        '<rect width="100%" height="100%" fill="#fff"/>',
        f'<text x="{LEFT}" y="25" font-weight="bold">Throughput over gRPC, relative to etcd</text>',
    ]
    for y, label, ratio in zip(range(TOP, bottom, STEP), BARS, ratios, strict=True):
        width = round(ratio * scale)
        svg += [
            f'<text x="{LEFT - 10}" y="{y + 16}" text-anchor="end">{label}</text>',
            f'<rect x="{LEFT}" y="{y}" width="{width}" height="22" fill="#60a5fa"/>',
            f'<text x="{LEFT + width + 8}" y="{y + 16}">{ratio:.1f} ×</text>',
        ]
    etcd = round(LEFT + scale)
    svg += [
        f'<path d="M{etcd} {TOP - 6}V{bottom}" stroke="#1f2937" stroke-dasharray="4 3"/>',
        f'<text x="{etcd}" y="{bottom + 16}" text-anchor="middle">etcd = 1</text>',
        "</svg>\n",
    ]
    (ROOT / "docs/images/benchmark.svg").write_text("\n".join(svg))


if __name__ == "__main__":
    main()
