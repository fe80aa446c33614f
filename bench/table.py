"""Prints the table that compares kvnode's speed and memory with etcd's. `make bench` runs this.

    python -m bench.table                                  everything, 1 M keys, 5 rounds
    python -m bench.table --row single --keys 100000 --rounds 3
    python -m bench.table --only etcd                      one side, no ratios
"""

from __future__ import annotations

import argparse
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from types import ModuleType

from bench import (
    bulk,
    cluster,
    common,
    grpcport,
    pipelines,
    python_clients,
    restart,
    secure,
    single,
    snapshots,
    tails,
)


def rows_of(module: ModuleType, args: argparse.Namespace) -> list[common.Row]:
    """Runs a module that starts its own servers. Without a baseline, a goal bounds the value."""
    with TemporaryDirectory(dir=args.dir) as folder:
        options = argparse.Namespace(folder=Path(folder), **vars(args))
        return [
            common.Row(row["name"], row["unit"], row["goal"], row["goal"], row["higher"], *(
                [common.Sample(value) for value in row[side]] for side in ("baseline", "kvnode")),
                ratios=None if row["baseline"] else row["kvnode"])
            for row in module.rows(options)]


BENCHMARKS = {"bulk": bulk.rows, "single": single.rows, "restart": restart.rows,
             "tails": tails.rows, "grpc": grpcport.rows, "large": grpcport.large_rows,
             "secure": secure.rows, "cluster": cluster.rows,
             "python_clients": partial(rows_of, python_clients), "snapshots": snapshots.rows,
             "pipelines": partial(rows_of, pipelines)}


def main() -> None:
    """Prints rows as they are measured. A benchmark that fails does not stop the others."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--row", action="append", choices=BENCHMARKS, help="benchmark to run")
    cluster.add_options(parser)
    tails.add_options(parser)
    args = common.options(parser)
    common.print_header(args)
    failed = []
    for name in args.row or BENCHMARKS:
        try:
            common.print_rows(args, BENCHMARKS[name](args))
        except Exception as error:
            common.progress(f"{name}: {type(error).__name__}: {error}")
            failed.append(name)
    if failed:
        raise SystemExit(f"not measured: {', '.join(failed)}")


if __name__ == "__main__":
    main()
