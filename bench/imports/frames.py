"""Loads a frame of Polars in one way, and prints the CPU seconds and the MiB that this took.

    frames.py WAY ROWS SEED ENDPOINT PREFIX

    put_batch    Polars encodes the rows, and `put_batch` writes them
    plan         `plan` with a prune, and `apply`
    next-day     the same, with 2 % of the prices changed
    save         writes a CSV or Parquet file, whose path is given in place of PREFIX

The frame and the import of Polars are left out. Importing kvnode and pyarrow counts.
"""

import re
import sys
import time
from pathlib import Path

import polars

CHANGED_ROW_EVERY = 50


def make_frame(row_count: int, seed: int, is_next_day: bool) -> polars.DataFrame:
    """Returns a price list in random order. A row has about 90 bytes as JSON."""
    number = polars.int_range(row_count, eager=True).shuffle(seed)
    cents = number.hash(seed) % 100_000
    if is_next_day:
        cents += (number % CHANGED_ROW_EVERY == 0).cast(polars.UInt64)
    return polars.DataFrame(
        {
            "sku": "sku-" + number.cast(polars.String).str.zfill(8),
            "name": "Product " + (number.hash(seed + 1) % 10**9).cast(polars.String),
            "price": (cents / 100).round(2),
            "stock": number % 1000,
            "active": number % 7 > 0,
        }
    )


def load(way: str, frame: polars.DataFrame, endpoint: str, prefix: str) -> None:
    import kvnode

    with kvnode.connect(endpoint, timeout=120) as client:
        if way == "put_batch":
            row = polars.struct(polars.all()).struct.json_encode()
            pairs = frame.select(key=prefix + polars.col("sku"), value=row).iter_rows()
            assert client.put_batch(pairs).applied == len(frame)
            return
        from kvnode import pipeline

        table = pipeline.Table(frame, key_template="{sku}")
        result = pipeline.plan(client, table, prefix=prefix, prune=True).apply(atomic=False)
        assert result.total == len(frame) // (CHANGED_ROW_EVERY if way == "next-day" else 1)


def memory_mib(name: str) -> float:
    [kib] = re.findall(rf"{name}:\s*(\d+)", Path("/proc/self/status").read_text())
    return int(kib) / 1024


def main(way: str, row_count: str, seed: str, endpoint: str, prefix: str) -> None:
    frame = make_frame(int(row_count), int(seed), is_next_day=way == "next-day")
    time.sleep(2)  # Polars returns its temporary memory after a second
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak, VmHWM
    memory_before, cpu_before = memory_mib("VmRSS"), time.process_time()
    if way == "save":
        (frame.write_csv if prefix.endswith(".csv") else frame.write_parquet)(prefix)
    else:
        load(way, frame, endpoint, prefix)
    print(time.process_time() - cpu_before, memory_mib("VmHWM") - memory_before)


if __name__ == "__main__":
    main(*sys.argv[1:])
