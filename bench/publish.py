"""Writes the tables of docs/benchmarks.md, and the README's figures and pictures, from saved rows.

Rows of full-size runs are first added to docs/benchmarks.json. So a row that was not measured again
keeps its figures and its conditions.
"""

from __future__ import annotations

import re
import subprocess
from pathlib import Path
from statistics import median

from bench.groups import GROUPS
from bench.rows import FULL_KEYS, HEAD, ROOT, Row, read_rows, results_path, save_rows

PUTS = "Random puts, 1,000 in flight"
READS = "Random reads, 1,000 in flight, beside 1,000 puts/s"
BARS = {
    ("reads", READS): "Reads, 1 member",
    ("cluster", READS): "Reads, 3 members",
    ("writes", PUTS): "Writes, 1 member",
    ("cluster", PUTS): "Writes, 3 members",
    ("writes", "Compare-and-swap on 20,000 of the keys"): "Compare-and-swap",
    ("writes", "Events to 100 watches, from 10 writers"): "Watch events",
    ("load", f"Load of {FULL_KEYS:,} keys, by Txns of 100 puts"): "Bulk load",
    ("writes", "Random puts, one at a time, at the leader"): "Writes, one at a time",
}
CLAIMS = {
    ("cluster", PUTS): "- handles **{ratio:.1f} times as many writes** as etcd 3.7.1,",
    ("cluster", READS): "- handles **{ratio:.1f} times as many linearizable reads**,",
    ("failover", "No writes after kill -9 of the leader"):
        "- accepts writes again **{kvnode:,.0f} ms after the leader is killed**, where etcd takes "
        "{baseline:,.0f} ms.",
}
LEFT, TOP, STEP, LONGEST = 190, 45, 30, 540     # pixels


def tables(rows: list[Row]) -> str:
    sections = []
    for name, group in GROUPS.items():
        if own := [row for row in rows if row.group == name]:
            conditions = "; ".join(dict.fromkeys(row.conditions for row in own))
            lines = "\n".join(row.markdown() for row in own)
            sections.append(f"## {group.title}\n\nGroup `{name}`: {conditions}\n\n{HEAD}\n{lines}")
    return "\n\n".join(sections)


def chart(ratios: dict[str, float]) -> str:
    scale, bottom = LONGEST / max(1, *ratios.values()), TOP + STEP * len(ratios)
    svg = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="800" height="{bottom + 28}" '
        'font-family="sans-serif" font-size="14" fill="#1f2937">',
        '<rect width="100%" height="100%" fill="#fff"/>',
        f'<text x="{LEFT}" y="25" font-weight="bold">Throughput relative to etcd: gRPC, a million '
        "keys, a watch open</text>",
    ]
    etcd = round(LEFT + scale)
    for y, (label, ratio) in zip(range(TOP, bottom, STEP), ratios.items(), strict=True):
        width = round(ratio * scale)
        svg += [
            f'<text x="{LEFT - 10}" y="{y + 16}" text-anchor="end">{label}</text>',
            f'<rect x="{LEFT}" y="{y}" width="{width}" height="22" fill="#60a5fa"/>',
            f'<text x="{max(LEFT + width, etcd) + 8}" y="{y + 16}">{ratio:.1f} ×</text>',
        ]
    svg += [
        f'<path d="M{etcd} {TOP - 6}V{bottom}" stroke="#1f2937" stroke-dasharray="4 3"/>',
        f'<text x="{etcd}" y="{bottom + 16}" text-anchor="middle">etcd = 1</text>',
        "</svg>\n",
    ]
    return "\n".join(svg)


def publish(results: Path, root: Path) -> None:
    """Updates the documents under `root`. It exits if the README needs a row that is missing."""
    published = root / "docs/benchmarks.json"
    save_rows(published, read_rows(results))
    rows = {(row.group, row.name): row for row in read_rows(published)}
    _replace_figures(root / "docs/benchmarks.md", tables(list(rows.values())))
    if missing := sorted({group for group, _ in (BARS | CLAIMS).keys() - rows.keys()}):
        raise SystemExit(f'The README needs more rows: run make bench ARGS="{" ".join(missing)}"')
    _replace_figures(root / "README.md", "\n".join(
        claim.format(ratio=rows[key].ratio, kvnode=median(rows[key].kvnode),
                     baseline=median(rows[key].baseline)) for key, claim in CLAIMS.items()))
    (root / "docs/images/benchmark.svg").write_text(
        chart({label: rows[key].ratio for key, label in BARS.items()}))
    if (report := results.with_suffix(".html")).exists():
        subprocess.run(
            ["chromium", "--headless", "--no-sandbox", "--disable-gpu", "--hide-scrollbars",
             "--window-size=1300,780", f"--screenshot={root / 'docs/images/report.png'}",
             report.as_uri()], check=True, capture_output=True, timeout=300)


def _replace_figures(page: Path, text: str) -> None:
    between = r"(?s)(?<=<!-- figures: begin -->\n).*?(?=<!-- figures: end -->)"
    page.write_text(re.sub(between, lambda _: f"{text}\n", page.read_text()))


if __name__ == "__main__":
    publish(results_path(FULL_KEYS), ROOT)
