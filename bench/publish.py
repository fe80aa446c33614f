"""Writes saved rows into docs/reference/benchmarks.md, and the README's figures and pictures.

Rows of full-size runs are first added to docs/reference/benchmarks.json. So a row that was not
measured again keeps its figures and its conditions.
"""

from __future__ import annotations

import re
import subprocess
from collections.abc import Mapping
from pathlib import Path
from statistics import median

from bench.comparisons.clusters import FROZEN, KILLED
from bench.comparisons.requests import IN_FLIGHT, point_name
from bench.groups import PUBLISHED
from bench.harness.chart import chart
from bench.harness.rows import FULL_KEYS, HEAD, ROOT, Row, read_rows, results_path, save_rows

PANELS = {
    title: [(f"{kind}s", point_name(kind, clients) + ending) for clients in IN_FLIGHT]
    for title, kind, ending in (
        ("Puts per second", "put", ""),
        ("Linearizable reads per second", "read", ""),
        ("Put latency, p99 in ms", "put", ": p99"),
        ("Read latency, p99 in ms", "read", ": p99"),
    )
}
"""The group and the name of each point of the README's curves."""
FAILOVERS = [("failover", KILLED), ("failover", FROZEN)]
README_ROWS = {*FAILOVERS, *(key for keys in PANELS.values() for key in keys)}


def tables(rows: list[Row]) -> str:
    sections = []
    for name, group in PUBLISHED.items():
        if own := [row for row in rows if row.group == name]:
            conditions = "; ".join(dict.fromkeys(row.conditions for row in own))
            lines = "\n".join(row.markdown() for row in own)
            sections.append(f"## {group.title}\n\nGroup `{name}`: {conditions}\n\n{HEAD}\n{lines}")
    return "\n\n".join(sections)


def summary(rows: Mapping[tuple[str, str], Row]) -> str:
    """Returns the README's table of throughput, and its sentence on failover."""
    lines = [["requests in flight", *(f"{count:,}" for count in IN_FLIGHT)]]
    lines.append(["---"] * len(lines[0]))
    for title, keys in PANELS.items():
        if rows[keys[0]].higher:
            lines.append([f"{title}, ratio to etcd", *(_cell(rows[key]) for key in keys)])
    killed, frozen = (
        f"{median(rows[key].kvnode):,.0f} ms (etcd: {median(rows[key].baseline):,.0f} ms)"
        for key in FAILOVERS
    )
    return (
        "The table shows ratios: kvnode's rate divided by etcd's. "
        "Above 1, kvnode is faster.\n\n"
        + "".join(f"| {' | '.join(cells)} |\n" for cells in lines)
        + f"\nWrites pause for {killed} after kill -9 of the leader, and for\n"
        f"{frozen} after the leader freezes."
    )


def _cell(row: Row) -> str:
    return f"{row.ratio:.2f} ({row.note})" if row.note else f"{row.ratio:.2f}"


def publish(results: Path, root: Path) -> None:
    """Updates the documents under `root`. It exits if the README needs a row that is missing."""
    published = root / "docs/reference/benchmarks.json"
    save_rows(published, [row for row in read_rows(results) if row.group in PUBLISHED])
    rows = {(row.group, row.name): row for row in read_rows(published)}
    _replace_figures(root / "docs/reference/benchmarks.md", tables(list(rows.values())))
    if missing := sorted({group for group, _ in README_ROWS - rows.keys()}):
        raise SystemExit(f'The README needs more rows: run make bench ARGS="{" ".join(missing)}"')
    _replace_figures(root / "README.md", summary(rows))
    (root / "docs/images/benchmark.svg").write_text(
        chart({title: [rows[key] for key in keys] for title, keys in PANELS.items()}, IN_FLIGHT)
    )
    if (report := results.with_suffix(".html")).exists():
        subprocess.run(
            [
                "chromium",
                "--headless",
                "--no-sandbox",
                "--disable-gpu",
                "--hide-scrollbars",
                "--window-size=1300,780",
                f"--screenshot={root / 'docs/images/report.png'}",
                report.as_uri(),
            ],
            check=True,
            capture_output=True,
            timeout=300,
        )


def _replace_figures(page: Path, text: str) -> None:
    between = r"(?s)(?<=<!-- figures: begin -->\n).*?(?=<!-- figures: end -->)"
    page.write_text(re.sub(between, lambda _: f"{text}\n", page.read_text()))


if __name__ == "__main__":
    publish(results_path(FULL_KEYS), ROOT)
