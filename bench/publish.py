"""Writes saved rows into docs/reference/benchmarks.md, and the README's figures and pictures.

Rows of full-size runs are first added to docs/reference/benchmarks.json. So a group that was not
measured again keeps its figures and its conditions.
"""

from __future__ import annotations

import re
import subprocess
from collections.abc import Mapping
from itertools import chain
from pathlib import Path

from bench.comparisons.requests import IN_FLIGHT, point_name
from bench.crowd.figures import TITLES as CROWD_TITLES
from bench.groups import PUBLISHED
from bench.harness.chart import chart
from bench.harness.rows import FULL_KEYS, HEAD, ROOT, Row, read_rows, results_path, write_rows
from bench.large_stores.outcomes import TITLES as STORE_TITLES
from bench.network.figures import TITLES as FAULT_TITLES
from bench.summary import FAILOVERS, LARGE_STORE, PLACES, QUIET_WRITES, SUMMARY, Key, short_table

PANELS = {
    title: [("zones", point_name(kind, clients) + ending) for clients in IN_FLIGHT]
    for title, kind, ending in (
        ("Puts per second", "put", ""),
        ("Linearizable reads per second", "read", ""),
        ("Put latency, p99 in ms (lower is better)", "put", ": p99"),
        ("Read latency, p99 in ms (lower is better)", "read", ": p99"),
    )
}
"""The rows of each panel in the README's picture."""
RATIOS = {
    f"{place}: {kind}s": [(group, point_name(kind, clients)) for clients in IN_FLIGHT]
    for group, place in PLACES.items()
    for kind in ("put", "read")
}
"""The rows of each line in the README's table of throughput."""
README_ROWS = set(chain(QUIET_WRITES, FAILOVERS, *PANELS.values(), *RATIOS.values()))
"""The rows that the README needs from `make bench`."""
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
    """Returns the README's tables: throughput, and then latency, failover and a large store."""
    lines = [["requests in flight", *(f"{count:,}" for count in IN_FLIGHT)]]
    lines.append(["---"] * len(lines[0]))
    for label, keys in RATIOS.items():
        lines.append([label, *(_cell(rows[key]) for key in keys)])
    throughput = "\n".join(f"| {' | '.join(cells)} |" for cells in lines)
    return f"{throughput}\n\n{short_table(rows, QUIET_WRITES | FAILOVERS | LARGE_STORE)}"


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
            f"The README needs rows from {README_PYTHON}. On Debian, run this as root in a "
            "checkout without .venv: "
            f'PYTHON=/usr/bin/python3 make bench ARGS="{" ".join(missing)}"'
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
