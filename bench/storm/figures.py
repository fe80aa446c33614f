"""Turns the outcomes of trials into rows for docs/reference/benchmarks.json."""

from __future__ import annotations

from collections.abc import Iterator

from bench.harness.rows import Row
from bench.storm.trial import Outcome
from kvnode.base.limits import MIB

TITLES = {
    "storm_cpu": "Connection storms: CPU time of all members",
    "storm_memory": "Connection storms: anonymous and shared memory of the largest member",
    "storm_waits": "Connection storms: the longest waits",
}


def storm_rows(workload: str, size: int, etcd: Outcome | None, kvnode: Outcome) -> Iterator[Row]:
    """Yields the rows of one size. Each names the errors, because a trial may have ended early."""
    name = f"`{workload}`, {size:,}"
    sides = {"baseline": [etcd] if etcd else [], "kvnode": [kvnode]}
    note = "; ".join(
        f"{side}: {_errors(outcome)}"
        for side, own in sides.items()
        for outcome in own
        if outcome.errors
    )
    cpu = ([outcome.cpu_seconds for outcome in own] for own in sides.values())
    yield Row(name, "s", *cpu, higher=False, note=note, group="storm_cpu")
    memory = ([outcome.member_bytes / MIB for outcome in own] for own in sides.values())
    yield Row(name, "MiB", *memory, higher=False, note=note, group="storm_memory")
    for step in sorted(
        {step for own in sides.values() for outcome in own for step in outcome.figures}
    ):
        waits = (
            [outcome.figures[step] for outcome in own if step in outcome.figures]
            for own in sides.values()
        )
        yield Row(f"{name}: {step}", "s", *waits, higher=False, note=note, group="storm_waits")


def _errors(outcome: Outcome) -> str:
    """Lists the errors' causes. Go puts the cause at the end of a message."""
    texts = (" ".join(text.split()) for errors in outcome.errors.values() for text in errors)
    return ", ".join(sorted({f'"{text.rpartition(": ")[2]}"' for text in texts}))
