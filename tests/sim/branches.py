"""Prints the share of the branches that the first seeds reach: `make sim-coverage`.

It also writes build/sim-coverage/index.html, which shows the others.
"""

from pathlib import Path

from coverage import Coverage

from tests.sim.simulation import Simulation

PACKAGES = (
    "kvnode/raft",
    "kvnode/server/consensus",
    *(f"kvnode/server/gateway/{folder}" for folder in ("leases", "reads", "watches", "writes")),
)
SEEDS = range(22)


def report(coverage: Coverage) -> None:
    for package in PACKAGES:
        files = map(str, Path(package).rglob("*.py"))
        lines = [line for file in files for line in coverage.branch_stats(file).values()]
        total, taken = map(sum, zip(*lines, strict=True))
        print(f"{package}: {taken} of {total} branches, {taken / total:.0%}")


def main() -> None:
    coverage = Coverage(data_file=None, config_file=False, branch=True, source=PACKAGES)
    with coverage.collect():
        for seed in SEEDS:
            Simulation(seed).run()
    report(coverage)
    coverage.html_report(directory="build/sim-coverage")


if __name__ == "__main__":
    main()
