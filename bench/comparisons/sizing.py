"""How much of a memory limit a node uses under load, and how fast it then is."""

from __future__ import annotations

from collections.abc import Iterator

from bench.harness.rows import Options, Row
from bench.harness.servers import PUTS, Pair, running
from kvnode.base.limits import MIB
from kvnode.loadgen.results import ALL


def under_limit(options: Options, limit_mib: int) -> Iterator[Row]:
    """Memory is anonymous and shared. The kernel can take the pages of files back."""
    flags = [f"--memory-limit-bytes={limit_mib}MiB"]
    with running(options, "kvnode", flags=flags) as side, side.node.watch_memory() as peak:
        (measurements,) = Pair(options, [side]).run(PUTS)
    name = f"Limit of {limit_mib:,} MiB, {options.keys:,} keys"
    yield Row(f"{name}: peak memory", "MiB", [], [peak.unevictable / MIB], higher=False)
    yield Row(
        f"{name}: random puts",
        "/s",
        [],
        [metered.measurement.operations[ALL].rate for metered in measurements],
    )
