"""The `check` commands, with the same workloads, thresholds and output as etcdctl.

The load uses one connection, with as many concurrent requests as etcdctl has clients.
"""

import asyncio
import os
import time
from collections import Counter
from collections.abc import Iterator
from statistics import pstdev
from typing import NamedTuple

from kvnode.base.errors import KvnodeError
from kvnode.cli.fault import EXIT_ARGS, EXIT_ERROR, EXIT_FEATURE, EXIT_INPUT, Fault
from kvnode.cli.flags import Args, Flag, switch
from kvnode.cli.global_flags import client_command, connect_with, credentials, endpoints, urls
from kvnode.cli.output.stdio import write_line
from kvnode.client.async_client import AsyncClient

_NAMES = {"small": "s", "medium": "m", "large": "l", "xLarge": "xl"}
_CLEANUP_SECONDS = 30.0
_RATE_SHARE_MIN = 0.9
_SLOWEST_SECONDS_MAX = 0.5
_DEVIATION_SECONDS_MAX = 0.1


class PerfLoad(NamedTuple):
    """A size of `check perf`. `rate` is writes per second, and `clients` is the concurrency."""

    rate: int
    clients: int


class DatascaleLoad(NamedTuple):
    """A size of `check datascale`. `clients` is the concurrency."""

    keys: int
    clients: int


class WriteStats(NamedTuple):
    """The seconds that each put took, the count of each error, and the seconds for all puts."""

    took: list[float]
    errors: dict[str, int]
    seconds: float


PERF = {
    "s": PerfLoad(rate=150, clients=50),
    "m": PerfLoad(rate=1000, clients=200),
    "l": PerfLoad(rate=8000, clients=500),
    "xl": PerfLoad(rate=15000, clients=1000),
}
PERF_SECONDS = 60
DATASCALE = {
    "s": DatascaleLoad(keys=10_000, clients=50),
    "m": DatascaleLoad(keys=100_000, clients=200),
    "l": DatascaleLoad(keys=1_000_000, clients=500),
    "xl": DatascaleLoad(keys=3_000_000, clients=1000),
}


def _flags(name: str) -> tuple[Flag, ...]:
    return (
        Flag(
            "load",
            "s (small), m (medium), l (large) or xl (xLarge)",
            default="s",
            choices=[*PERF],
        ),
        Flag("prefix", "Key prefix", default=f"/etcdctl-check-{name}/"),
        switch("auto-compact", "Compact the history afterwards"),
        switch("auto-defrag", "Defragment the storage afterwards"),
    )


@client_command("", *_flags("perf"))
def perf(args: Args) -> int:
    """Writes at a steady rate for a minute, and says whether the cluster kept up.

    # Test with 1,000 writes per second
    kvnode check perf --load m

    This is etcdctl's test. `kvnode bench` measures more.
    """
    load = PERF[_size_name(args)]

    async def measure() -> WriteStats:
        async with connect_with(AsyncClient, args) as client:
            await _refuse_keys(args, client)
            keys = _paced_keys(args.prefix, load.rate)
            writes = await _write(client, load.clients, keys, value_bytes=1024)
            await _clean_up(args, client)
        return writes

    passed = _judge_perf(asyncio.run(measure()), load)
    write_line("PASS" if passed else "FAIL")
    return 0 if passed else EXIT_ERROR


def _judge_perf(writes: WriteStats, load: PerfLoad) -> bool:
    """Prints a verdict for each of etcdctl's criteria. Returns whether all are met."""
    took, errors, seconds = writes
    rate = len(took) / seconds
    deviation = pstdev(took) if took else 0.0
    slowest = max(took, default=0.0)
    criteria = (
        (
            rate / load.rate > _RATE_SHARE_MIN,
            f"Throughput is {int(rate) + 1} writes/s",
            f"FAIL: Throughput too low: {int(rate) + 1} writes/s",
        ),
        (
            slowest <= _SLOWEST_SECONDS_MAX,
            f"Slowest request took {slowest:f}s",
            f"Slowest request took too long: {slowest:f}s",
        ),
        (
            deviation <= _DEVIATION_SECONDS_MAX,
            f"Stddev is {deviation:f}s",
            f"Stddev too high: {deviation:f}s",
        ),
    )
    _print_errors(errors)
    for is_met, if_met, otherwise in criteria:
        write_line(f"PASS: {if_met}" if is_met else otherwise)
    return not errors and all(is_met for is_met, _, _ in criteria)


@client_command("", *_flags("datascale"))
def datascale(args: Args) -> int:
    """Writes many keys, and reports how much memory the member needed for them.

    # Test with 100,000 keys
    kvnode check datascale --load m

    It measures the member at the first endpoint, and deletes its keys afterwards.
    """
    load = DATASCALE[_size_name(args)]
    url = endpoints(args)[0]
    if url.startswith("tcp:"):
        raise Fault(
            "check datascale reads /metrics, which the native port lacks",
            EXIT_ARGS,
            "use the port of etcd's API, which is usually 2379",
        )

    async def measure() -> tuple[WriteStats, float]:
        async with connect_with(AsyncClient, args) as client:
            await _refuse_keys(args, client)
            before = _memory_bytes(args, url)
            write_line(
                f"Start data scale check for work load [{load.keys} key-value pairs, 1024 "
                f"bytes per key-value, {load.clients} concurrent clients]."
            )
            keys = (args.prefix.encode() + os.urandom(256) for _ in range(load.keys))
            writes = await _write(client, load.clients, keys, value_bytes=512)
            used_bytes = _memory_bytes(args, url) - before
            await _clean_up(args, client)
        return writes, used_bytes

    writes, used_bytes = asyncio.run(measure())
    if writes.errors:
        _print_errors(writes.errors)
        return EXIT_ERROR
    write_line(f"PASS: Approximate system memory used : {used_bytes / (1 << 20):.2f} MB.")
    return 0


check = {"perf": perf, "datascale": datascale}


def _size_name(args: Args) -> str:
    """Returns the short form of --load. Errors: Fault."""
    name = _NAMES.get(args.load, str(args.load))
    if name not in _NAMES.values():
        raise Fault(f"unknown load option {args.load}", EXIT_FEATURE, "use s, m, l or xl")
    return name


async def _refuse_keys(args: Args, client: AsyncClient) -> None:
    if (await client.range(args.prefix, prefix=True, limit=1, keys_only=True)).kvs:
        raise Fault(
            f'prefix "{args.prefix}" has keys',
            EXIT_INPUT,
            "choose another --prefix. If an interrupted check has left them, remove them "
            "with `kvnode del --prefix`",
        )


def _paced_keys(prefix: str, rate: int) -> Iterator[bytes | None]:
    """Yields `rate` keys per second, and None whenever the next key is not due yet."""
    started = time.monotonic()
    count = 0
    while (elapsed := time.monotonic() - started) < PERF_SECONDS:
        if count < elapsed * rate:
            count += 1
            yield prefix.encode() + os.urandom(128)
        else:
            yield None


async def _write(
    client: AsyncClient, concurrency: int, keys: Iterator[bytes | None], value_bytes: int
) -> WriteStats:
    """Puts all keys, with at most `concurrency` requests open."""
    took: list[float] = []
    errors: Counter[str] = Counter()
    idle_clients = asyncio.Semaphore(concurrency)

    async def put(key: bytes) -> None:
        sent_at = time.monotonic()
        try:
            await client.put(key, bytes(value_bytes))
        except KvnodeError as error:
            errors[str(error)] += 1
        took.append(time.monotonic() - sent_at)
        idle_clients.release()

    started = time.monotonic()
    async with asyncio.TaskGroup() as puts:
        for key in keys:
            if key is None:
                await asyncio.sleep(0.001)
            else:
                await idle_clients.acquire()
                puts.create_task(put(key))
    return WriteStats(took, errors, time.monotonic() - started)


def _print_errors(errors: dict[str, int]) -> None:
    if errors:
        write_line("FAIL: too many errors")
    for text, count in errors.items():
        write_line(f"FAIL: ERROR({text}) -> {count}")


async def _clean_up(args: Args, client: AsyncClient) -> None:
    """Deletes the keys, then compacts and defragments if the flags request it."""
    try:
        deleted = await client.delete(args.prefix, prefix=True, timeout=_CLEANUP_SECONDS)
        revision = deleted.revision
        if args.auto_compact:
            write_line(f"Compacting with revision {revision}")
            await client.compact(revision, physical=True)
            write_line(f"Compacted with revision {revision}")
    except KvnodeError as error:
        write_line(f"FAIL: Cleanup failed during key deletion: ERROR({error})")
        return
    if not args.auto_defrag:
        return
    for url in endpoints(args):
        write_line(f'Defragmenting "{url}"')
        async with connect_with(AsyncClient, args, url) as member_client:
            await member_client.defragment()
        write_line(f'Defragmented "{url}"')


def _memory_bytes(args: Args, endpoint: str) -> float:
    """Reads the member's resident memory from its metrics. Errors: Fault."""
    from kvnode.client.reads.metrics_page import read_metrics

    (url,) = urls(args, endpoint)
    name = "process_resident_memory_bytes"
    if line := read_metrics(url, credentials(args), _CLEANUP_SECONDS, f"{name} "):
        return float(line.split()[1])
    raise Fault(f"could not read {name} from the member's /metrics")
