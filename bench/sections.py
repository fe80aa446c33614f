"""Formats the rows of bench/summary.py as Markdown. Rows that were never measured are left out."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from statistics import median

from bench import summary
from bench.comparisons import cores, single_list
from bench.comparisons.protocols import BATCHES
from bench.comparisons.requests import IN_FLIGHT, point_name
from bench.harness.rows import CPU_SUFFIX, Row
from bench.summary import PAGE_TABLES, Key, Table
from kvnode.loadgen.output.summary import figure, ratios, spread

Rows = Mapping[Key, Row]


def page_sections(rows: Rows) -> dict[str, str]:
    """Returns the generated parts of the benchmarks page, by the name in their markers."""
    shown = [rows[key] for table in PAGE_TABLES.values() for key in table.labels if key in rows]
    runs = list(dict.fromkeys(row.conditions for row in shown))
    sections = {name: _page_table(rows, table, runs) for name, table in PAGE_TABLES.items()}
    return sections | {"runs": "\n".join(f"{n}. {run}" for n, run in enumerate(runs, 1))}


def _page_table(rows: Rows, table: Table, runs: Sequence[str]) -> str:
    cpu_head = [f"CPU per request: {', '.join(table.sides)}"] if table.shows_cpu else []
    lines = []
    for key, label in table.labels.items():
        if row := rows.get(key):
            verdict = _verdict(row, table.sides)
            cpu = [", ".join(_medians(rows[cpu_key(key)]))] if table.shows_cpu else []
            run = str(runs.index(row.conditions) + 1)
            lines.append([label, *_medians(row), _ratios(row), verdict, *cpu, run])
    return _markdown(["measure", *table.sides, "ratio", "ahead", *cpu_head, "run"], lines)


def readme_sections(rows: Rows) -> dict[str, str]:
    """Returns the generated parts of the README, by the name in their markers."""
    tables = [_ratio_table(rows), short_table(rows, summary.README_TABLE)]
    if summary.CORES.keys() <= rows.keys():
        tables.insert(1, _cores_table(rows))
    if summary.SINGLE_LIST.keys() <= rows.keys():
        tables.insert(1, _single_list_table(rows))
    sections = {"figures": "\n\n".join(tables)}
    if {summary.FEEDER, summary.IMPORT} <= rows.keys():
        etcd, kvnode = _medians(rows[summary.FEEDER])
        _, imported = _medians(rows[summary.IMPORT])
        sections["import"] = (
            f"The same Go program loads kvnode at {kvnode}, and etcd at {etcd}. "
            f"`kvnode import --no-atomic`, which also parses and diffs, reaches {imported}."
        )
    if summary.PROTOCOLS.keys() <= rows.keys():
        names = point_name("put", 1), point_name("put", 1000), BATCHES
        single, many, batches = (f"{rows['protocols', name].ratio:.2f}" for name in names)
        sections["protocols"] = (
            f"With encryption, ZeroMQ has {single} times the throughput of kvnode's gRPC for "
            f"single puts, {many} with 1,000 in flight, and {batches} for batches of 100."
        )
    return sections


def _ratios_with_cpu(row: Row, cpu: Row) -> str:
    return f"{row.ratio:.2f} (CPU {cpu.ratio:.2f}) {row.note}".rstrip()


def _ratio_table(rows: Rows) -> str:
    def cell(key: Key) -> str:
        return _ratios_with_cpu(rows[key], rows[cpu_key(key)])

    lines = (
        [f"{place}: {kind}s", *(cell((group, point_name(kind, count))) for count in IN_FLIGHT)]
        for group, place in summary.PLACES.items()
        for kind in ("put", "read")
    )
    return _markdown(["requests in flight", *(f"{count:,}" for count in IN_FLIGHT)], lines)


def _single_list_table(rows: Rows) -> str:
    names = [listing.name for listing in single_list.AS_KUBERNETES]
    cells = [
        _ratios_with_cpu(
            rows["single_list", name], rows["single_list", name + single_list.CPU_SUFFIX]
        )
        for name in names
    ]
    return _markdown(names, [cells])


def _cores_table(rows: Rows) -> str:
    def cell(name: str) -> str:
        row = rows["cores", name]
        return f"{row.ratio:.2f}" + (" (**etcd** ahead)" if row.ratio < 1 else "")

    lines = (
        [gateways, *(cell(load.row_name(gateways)) for load in cores.LOADS)]
        for gateways in cores.GATEWAYS.values()
    )
    return _markdown(["eight emulated cores", *(load.name for load in cores.LOADS)], lines)


def short_table(rows: Rows, table: Table) -> str:
    """Returns a table with only the medians, and the side that is ahead."""
    lines = (
        [label, *_medians(rows[key]), _verdict(rows[key], table.sides)]
        for key, label in table.labels.items()
        if key in rows
    )
    return _markdown(["measure", *table.sides, "ahead"], lines)


def cpu_key(throughput: Key) -> Key:
    group, name = throughput
    return group, name + CPU_SUFFIX


def _markdown(head: Sequence[str], lines: Iterable[Sequence[str]]) -> str:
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
    """Names a side only if it has won every round. Otherwise the difference may be chance."""
    if not row.kvnode or len(row.baseline) != len(row.kvnode):
        return "-"
    leads = [
        own - other if row.higher else other - own
        for other, own in zip(row.baseline, row.kvnode, strict=True)
    ]
    if min(leads) > 0:
        return sides[1]
    return f"**{sides[0]}**" if max(leads) < 0 else "varies by round"
