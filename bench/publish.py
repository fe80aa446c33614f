"""Writes saved rows into benchmarks.md and protocol.md, and into the README's tables and chart.

Rows of full-size runs are first added to docs/reference/benchmarks.json. So a group that was not
measured again keeps its figures and its conditions. That file has only the rows behind the
documents' tables, and build/bench/tables.md gets the others too.
"""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterable, Mapping
from itertools import chain
from pathlib import Path
from statistics import median

from msgspec.structs import replace

from bench.comparisons.requests import IN_FLIGHT, point_name
from bench.groups import PUBLISHED
from bench.harness.chart import chart
from bench.harness.rows import FULL_KEYS, HEAD, ROOT, Row, read_rows, results_path, write_rows
from bench.large_stores.outcomes import MEMORY
from bench.large_stores.outcomes import TITLES as STORE_TITLES
from bench.network.figures import TITLES as FAULT_TITLES
from bench.planned.figures import TITLES as PLANNED_TITLES
from bench.sections import bindings_table, cpu_key, page_sections, readme_tables
from bench.storm.figures import TITLES as STORM_TITLES
from bench.summary import (
    BINDINGS_TABLE,
    COMPARED_STORE,
    PAGE_TABLES,
    PEAK_MEMORY,
    README_CLUSTERS,
    THROUGHPUT,
    Key,
)
from bench.wide.figures import TITLES as WIDE_TITLES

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
README_ROWS = set(chain(README_CLUSTERS, *PANELS.values(), THROUGHPUT, map(cpu_key, THROUGHPUT)))
"""The rows that the README needs from `make bench`, with the others of their throughput curves."""
SHOWN = README_ROWS.union(*(table.row_keys() for table in (BINDINGS_TABLE, *PAGE_TABLES.values())))
WHOLE_GROUPS = PLANNED_TITLES | WIDE_TITLES
"""Their tables summarize all rows."""
TITLES = {name: group.title for name, group in PUBLISHED.items()}
TITLES |= STORE_TITLES | STORM_TITLES | FAULT_TITLES | PLANNED_TITLES | WIDE_TITLES


def tables(rows: list[Row]) -> str:
    sections = []
    for name, title in TITLES.items():
        if own := [row for row in rows if row.group == name]:
            conditions = "; ".join(dict.fromkeys(row.conditions for row in own))
            lines = "\n".join(row.markdown() for row in own)
            sections.append(f"## {title}\n\nGroup `{name}`: {conditions}\n\n{HEAD}\n{lines}")
    return "\n\n".join(sections)


def _is_published(row: Row) -> bool:
    return (row.group, row.name) in SHOWN or row.group in WHOLE_GROUPS or _is_memory(row)


def _is_memory(row: Row) -> bool:
    return row.group == COMPARED_STORE and row.name.endswith(MEMORY)


def _peak_memory(rows: Iterable[Row]) -> dict[Key, Row]:
    """Derives the row PEAK_MEMORY. Each side gets the operation in which it needs most."""
    operations = [*filter(_is_memory, rows)]
    own = [row for row in operations if row.kvnode]
    if not own:
        return {}
    etcd = max((row.baseline for row in operations if row.baseline), key=median, default=[])
    return {PEAK_MEMORY: replace(max(own, key=lambda row: median(row.kvnode)), baseline=etcd)}


def _merge(published: list[Row], measured: list[Row]) -> dict[Key, Row]:
    """Returns the rows to publish, by group and name.

    `make bench` measures whole groups, so their old rows go: a renamed row would otherwise stay
    for good. The other benchmarks can be measured in parts, and keep their other rows.
    """
    renewed = {row.group for row in measured} & PUBLISHED.keys()
    kept = [row for row in published if row.group not in renewed]
    return {(row.group, row.name): row for row in kept + measured if row.group in TITLES}


def publish(results: Path, root: Path) -> None:
    """Updates the documents under `root`. If the README lacks a row, it exits without a change."""
    published = root / "docs/reference/benchmarks.json"
    rows = _merge(read_rows(published), read_rows(results))
    if missing := sorted({group for group, _ in README_ROWS - rows.keys()}):
        raise SystemExit(f'The README lacks rows. As root: make bench ARGS="{" ".join(missing)}"')
    write_rows(published, filter(_is_published, rows.values()))
    all_tables = root / "build/bench/tables.md"
    all_tables.parent.mkdir(parents=True, exist_ok=True)
    all_tables.write_text(tables(list(rows.values())))
    rows |= _peak_memory(rows.values())
    replace_sections(root / "docs/reference/benchmarks.md", page_sections(rows))
    replace_sections(root / "docs/reference/protocol.md", {"bindings": bindings_table(rows)})
    replace_sections(root / "README.md", {"figures": readme_tables(rows)})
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
                "--window-size=1300,845",
                f"--screenshot={root / 'docs/images/report.png'}",
                report.as_uri(),
            ],
            check=True,
            capture_output=True,
            timeout=300,
        )


def replace_sections(page: Path, sections: Mapping[str, str]) -> None:
    """Puts each text between the markers with its name. Other marked sections stay as they are."""

    def section(found: re.Match[str]) -> str:
        begin, name, end = found.groups()
        return f"{begin}\n{sections[name]}\n{end}" if name in sections else found[0]

    marked = r"(?s)(<!-- ([\w ]+): begin -->).*?(<!-- \2: end -->)"
    page.write_text(re.sub(marked, section, page.read_text()))


if __name__ == "__main__":
    publish(results_path(FULL_KEYS), ROOT)
