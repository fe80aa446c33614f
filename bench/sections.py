"""Formats the rows of bench/summary.py as Markdown. Rows that were never measured are left out."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from statistics import median

from bench.harness.rows import CPU_SUFFIX, Row, ratios, spread
from bench.planned import figures as planned
from bench.summary import BINDINGS_TABLE, PAGE_TABLES, README_TABLES, Key, Table
from bench.wide import page as wide
from kvnode.loadgen.results import figure

Rows = Mapping[Key, Row]


def page_sections(rows: Rows) -> dict[str, str]:
    """Returns the generated parts of the benchmarks page, by the name in their markers."""
    shown = [rows[key] for table in PAGE_TABLES.values() for key in table.labels if key in rows]
    shown += [row for row in rows.values() if row.group in (planned.GROUP, *wide.GROUPS)]
    runs = list(dict.fromkeys(row.conditions for row in shown))
    sections = {name: _page_table(rows, table, runs) for name, table in PAGE_TABLES.items()}
    sections["planned"] = markdown(*planned.page_table(rows, runs))
    sections["wide"] = markdown(*wide.page_table(rows.values(), runs))
    return sections | {"runs": "\n".join(f"{n}. {run}" for n, run in enumerate(runs, 1))}


def _page_table(rows: Rows, table: Table, runs: Sequence[str]) -> str:
    cpu_head = [f"{head}: {', '.join(table.sides)}" for head in table.cpu_columns.values()]
    lines = []
    for key, label in table.labels.items():
        if row := rows.get(key):
            verdict = _verdict(row, table.sides)
            cpu = [", ".join(_medians(rows[cpu_key(key, suffix)])) for suffix in table.cpu_columns]
            run = str(runs.index(row.conditions) + 1)
            lines.append([label, *_medians(row), _ratios(row), verdict, *cpu, run])
    return markdown(["measure", *table.sides, "ratio", "ahead", *cpu_head, "run"], lines)


def readme_tables(rows: Rows) -> str:
    measured = [table for table in README_TABLES if rows.keys() & table.labels.keys()]
    return "\n\n".join(_readme_table(rows, table) for table in measured)


def _readme_table(rows: Rows, table: Table) -> str:
    """Returns the medians of both sides. That of the side which has won every round is bold."""
    lines = []
    for key, label in table.labels.items():
        if row := rows.get(key):
            winner = _winner(row)
            medians = enumerate(_medians(row))
            lines.append([label, *(f"**{m}**" if side == winner else m for side, m in medians)])
    return markdown(["median; the better one is bold", *table.sides], lines)


def bindings_table(rows: Rows) -> str:
    """Returns kvnode's medians, and the conditions of their run."""
    table = BINDINGS_TABLE
    keys = [key for key in table.labels if key in rows]
    lines = []
    for key in keys:
        own = [rows[key], *(rows[cpu_key(key, suffix)] for suffix in table.cpu_columns)]
        lines.append([table.labels[key], *(_medians(row)[1] for row in own)])
    runs = "; ".join(dict.fromkeys(rows[key].conditions for key in keys))
    head = ["load", "throughput", *table.cpu_columns.values()]
    return f"{markdown(head, lines)}\n\nMeasured by `make bench ARGS=bindings`: {runs}."


def cpu_key(throughput: Key, suffix: str = CPU_SUFFIX) -> Key:
    group, name = throughput
    return group, name + suffix


def markdown(head: Sequence[str], lines: Iterable[Sequence[str]]) -> str:
    return "\n".join(f"| {' | '.join(cells)} |" for cells in (head, ["---"] * len(head), *lines))


def _medians(row: Row) -> list[str]:
    return [
        f"{figure(median(values))} {row.unit}" if values else "-"
        for values in (row.baseline, row.kvnode)
    ]


def _ratios(row: Row) -> str:
    return spread(ratios(row.kvnode, row.baseline))


def _verdict(row: Row, sides: tuple[str, str]) -> str:
    """Says who is ahead, and what limits the trust in that."""
    notes = ["one round"] if len(row.kvnode) == 1 else []
    if row.note:
        notes.append(row.note.replace("baseline", sides[0]).replace("kvnode", sides[1]))
    return _ahead(row, sides) + (f" ({'; '.join(notes)})" if notes else "")


def _ahead(row: Row, sides: tuple[str, str]) -> str:
    if not _has_paired_rounds(row):
        return "-"
    winner = _winner(row)
    return "varies by round" if winner is None else (f"**{sides[0]}**", sides[1])[winner]


def _has_paired_rounds(row: Row) -> bool:
    return bool(row.kvnode) and len(row.baseline) == len(row.kvnode)


def _winner(row: Row) -> int | None:
    """Returns 0 if the baseline has won every round, and 1 if kvnode has.

    Otherwise the difference may be chance, and it returns None.
    """
    if not _has_paired_rounds(row):
        return None
    leads = [
        own - other if row.higher else other - own
        for other, own in zip(row.baseline, row.kvnode, strict=True)
    ]
    if min(leads) > 0:
        return 1
    return 0 if max(leads) < 0 else None
