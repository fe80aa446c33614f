"""Writes saved rows into docs/reference/benchmarks.md, and the README's figures and pictures.

Rows of full-size runs are first added to docs/reference/benchmarks.json. So a group that was not
measured again keeps its figures and its conditions.
"""

from __future__ import annotations

import re
import subprocess
from collections.abc import Mapping
from pathlib import Path
from statistics import median

from bench.comparisons.requests import IN_FLIGHT, point_name
from bench.crowd.figures import TITLES as CROWD_TITLES
from bench.groups import PUBLISHED
from bench.harness.chart import chart
from bench.harness.rows import FULL_KEYS, HEAD, ROOT, Row, read_rows, results_path, write_rows
from bench.large_stores.outcomes import TITLES as STORE_TITLES
from bench.network.figures import TITLES as FAULT_TITLES
from bench.summary import FAILOVERS, SUMMARY, Key, short_table

PANELS = {
    title: [("production", point_name(kind, clients) + ending) for clients in IN_FLIGHT]
    for title, kind, ending in (
        ("Puts per second", "put", ""),
        ("Linearizable reads per second", "read", ""),
        ("Put latency, p99 in ms (lower is better)", "put", ": p99"),
        ("Read latency, p99 in ms (lower is better)", "read", ": p99"),
    )
}
"""The group and the name of each point of the README's curves."""
QUIET_PUT = "quiet", "Put: p50"
README_ROWS = {QUIET_PUT, *FAILOVERS, *(key for keys in PANELS.values() for key in keys)}
README_PYTHON = "Debian's Python"
"""The container image has this build."""
TITLES = {name: group.title for name, group in PUBLISHED.items()}
TITLES |= STORE_TITLES | CROWD_TITLES | FAULT_TITLES


def tables(rows: list[Row]) -> str:
    sections = []
    for name, title in TITLES.items():
        if own := [row for row in rows if row.group == name]:
            conditions = "; ".join(dict.fromkeys(row.conditions for row in own))
            lines = "\n".join(row.markdown() for row in own)
            sections.append(f"## {title}\n\nGroup `{name}`: {conditions}\n\n{HEAD}\n{lines}")
    return "\n\n".join(sections)


def readme_figures(rows: Mapping[Key, Row]) -> str:
    """Returns the README's table of throughput, and its sentences on latency and failover."""
    lines = [["requests in flight", *(f"{count:,}" for count in IN_FLIGHT)]]
    lines.append(["---"] * len(lines[0]))
    for title, keys in PANELS.items():
        if rows[keys[0]].higher:
            lines.append([f"{title}, ratio to etcd", *(_cell(rows[key]) for key in keys)])
    killed, frozen = (_milliseconds(rows[key], digits=0) for key in FAILOVERS)
    return (
        f"Set-up: mutual TLS, etcd's Go client, a watch on each member, {README_PYTHON}.\n\n"
        + "".join(f"| {' | '.join(cells)} |\n" for cells in lines)
        + f"\nIn a quiet cluster, a write takes {_milliseconds(rows[QUIET_PUT], digits=1)}. "
        f"Writes pause for {killed}\n"
        f"after kill -9 of the leader, and for {frozen} if it freezes."
    )


def _milliseconds(row: Row, digits: int) -> str:
    return f"{median(row.kvnode):,.{digits}f} ms (etcd: {median(row.baseline):,.{digits}f} ms)"


def _cell(row: Row) -> str:
    return f"{row.ratio:.2f} ({row.note})" if row.note else f"{row.ratio:.2f}"


def _merge(published: list[Row], measured: list[Row]) -> dict[Key, Row]:
    """Returns the rows to publish, by group and name.

    `make bench` measures whole groups, so their old rows go: a renamed row would otherwise stay
    for good. Crowds and large stores can be measured in parts, and keep their other rows.
    """
    renewed = {row.group for row in measured} & PUBLISHED.keys()
    kept = [row for row in published if row.group not in renewed]
    return {(row.group, row.name): row for row in kept + measured if row.group in TITLES}


def publish(results: Path, root: Path) -> None:
    """Updates the documents under `root`. If the README lacks a row, it exits without a change."""
    published = root / "docs/reference/benchmarks.json"
    rows = _merge(read_rows(published), read_rows(results))
    usable = {key for key, row in rows.items() if README_PYTHON in row.conditions}
    if missing := sorted({group for group, _ in README_ROWS - usable}):
        raise SystemExit(
            f"The README needs rows from {README_PYTHON}. On Debian, run this in a checkout "
            f'without .venv: PYTHON=/usr/bin/python3 make bench ARGS="{" ".join(missing)}"'
        )
    write_rows(published, rows.values())
    page = root / "docs/reference/benchmarks.md"
    _replace_section(page, "summary", short_table(rows, SUMMARY))
    _replace_section(page, "figures", tables(list(rows.values())))
    _replace_section(root / "README.md", "figures", readme_figures(rows))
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


def _replace_section(page: Path, name: str, text: str) -> None:
    between = rf"(?s)(?<=<!-- {name}: begin -->\n).*?(?=<!-- {name}: end -->)"
    page.write_text(re.sub(between, lambda _: f"{text}\n", page.read_text()))


if __name__ == "__main__":
    publish(results_path(FULL_KEYS), ROOT)
