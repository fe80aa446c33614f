"""Compares the peak memory of reading long values from Parquet with that of the same JSONL.

    python -m bench.imports.long_values

The first row has one short value, so it shows what pyarrow's own start takes.
"""

import random
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import polars

from bench.imports.__main__ import run

WRITERS: dict[str, Callable[[polars.DataFrame, Path], None]] = {
    "jsonl": lambda frame, path: frame.write_ndjson(path),
    "polars.parquet": lambda frame, path: frame.write_parquet(path),
    "pyarrow.parquet": lambda frame, path: frame.write_parquet(path, use_pyarrow=True),
}


def tables() -> Iterator[tuple[str, list[str]]]:
    """Yields the name and the values of each table."""
    random_bytes = random.Random(0).randbytes
    yield "one short value", ["a"]
    yield "1,000 of 200 kB", [random_bytes(100_000).hex() for _ in range(1000)]
    yield "400 times 1 MB", [random_bytes(500_000).hex()] * 400


def main() -> None:
    print(f"{'':18}", *(f"{writer:>16}" for writer in WRITERS))
    with tempfile.TemporaryDirectory() as folder:
        for name, values in tables():
            frame = polars.DataFrame({"value": values}).with_row_index("id")
            peaks_mib = []
            for writer, write in WRITERS.items():
                path = Path(folder, f"table.{writer}")
                write(frame, path)
                cost = run("-m", "kvnode", "validate", path, "--key-template={id}")
                peaks_mib.append(cost.peak_mib)
                path.unlink()
            print(f"{name:18}", *(f"{peak:12.0f} MiB" for peak in peaks_mib), flush=True)


if __name__ == "__main__":
    main()
