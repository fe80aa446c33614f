"""Measures how fast a member catches up from a snapshot, and the effect on put latency.

One of three local members is down while --bytes are written. That is more than the log retains,
so the member needs a snapshot. The leader receives puts at a fixed rate, and each is timed from
the moment it was due.

slow       Sends the snapshot at --feed bytes per second. Compares put p99 during the transfer with
           p99 while the member is down, so that the same two members acknowledge in both cases.
catch-up   Sends it at full speed. Reports put p99, and the time of each stage from the logs.
"""

from __future__ import annotations

import argparse
import datetime
import json
import statistics
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from bench import common, gen, peers
from bench.common import Row, Sample
from kvnode._core.loadgen.loadcore import encode_put_batches
from kvnode.loadgen import bulk, native
from tests.support.cluster import Cluster, applied
from tests.support.node import Node
from tests.support.process import cpu_seconds

KEPT_BYTES = 64 << 20
RATE = 1000.0
SETTLE_SECONDS = 5.0
POLL_SECONDS = 0.02
WAIT_SECONDS_MAX = 600.0
STAGES = (
    ("sending a snapshot to a member", "requested"),
    ("created a snapshot for lagging members", "copied"),
    ("a snapshot was received, verified and synced", "sent and checked"),
    ("installed a snapshot", "installed"),
)


def options() -> argparse.Namespace:
    """Parses the command line."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--bytes", type=int, default=1 << 30, help="total size of the 1 KiB values")
    parser.add_argument("--feed", type=int, default=1_000_000, help="slow transfer rate in bytes/s")
    parser.add_argument("--skip", choices=("slow", "catch-up"), help="skip one part")
    parser.add_argument("--alone", action="store_true", help="send no puts during the catch-up")
    return common.options(parser)


@contextmanager
def lagging_cluster(
    args: argparse.Namespace, *more: str
) -> Iterator[tuple[Cluster, Node, Node, float]]:
    """Kills a follower and writes --bytes.

    Yields the cluster, the leader, that follower, and the put p99 in ms from before the kill.
    """
    kept = {"KVNODE_TEST_LOG_KEPT_BYTES": str(KEPT_BYTES)}
    flags = ("--quota-backend-bytes", str(peers.QUOTA_BYTES), *args.node_flag, *more)
    with peers.folder(args) as path:
        cluster = Cluster(path, 3, *flags, env=kept)
        try:
            cluster.start()
            leader = cluster.leader()
            rest = puts(args, leader).p99_us / 1000
            lagging = cluster.followers()[0]
            lagging.kill()
            count = args.bytes // 1024
            for file in peers.record_files(args, count, 1024):
                with file.open("rb") as records:
                    while block := records.read((8 + gen.KEY_BYTES + 1024) * 100_000):
                        bulk.feed(leader.endpoint, encode_put_batches(block, 1000))
            time.sleep(SETTLE_SECONDS)   # let write-back finish before measuring the baseline
            yield cluster, leader, lagging, rest
        except BaseException:
            for node in cluster.nodes:
                print(*list(node.tail)[-30:], sep="\n", file=sys.stderr)
            raise
        finally:
            cluster.kill()


def puts(args: argparse.Namespace, leader: Node, until: Callable[[], bool] | None = None
         ) -> native.Result:
    """Sends puts at a fixed rate for --seconds.

    With `until`, repeats one-second runs until it returns true, and returns the run with the
    highest p99.
    """
    with native.driver(leader.endpoint, native.PACED, reads=False, key_space=10_000,
                       seed=args.seed, draw_seed=5) as load:
        if until is None:
            return load.run(args.seconds, rate=RATE)
        found = []
        while not until():
            found.append(load.run(1.0, rate=RATE))
        return max(found, key=lambda result: result.p99_us)


def received(node: Node) -> int:
    """Returns how many bytes of a snapshot the member has received."""
    state = node.data_dir / "member" / "state"
    return sum(path.stat().st_size for path in state.glob("*.incoming/data.mdb"))


def wait(done: Callable[[], bool]) -> None:
    """Polls until `done` returns true."""
    until = time.monotonic() + WAIT_SECONDS_MAX
    while not done():
        if time.monotonic() > until:
            raise SystemExit("timed out waiting for the member to receive the snapshot")
        time.sleep(POLL_SECONDS)


def slow(args: argparse.Namespace) -> Row:
    """Compares put p99 during a slow snapshot transfer with p99 while the member is down."""
    ratios, samples = [], []
    rate = "--snapshot-send-rate-bytes", str(args.feed)
    with lagging_cluster(args, *rate) as (_, leader, lagging, rest):
        for number in range(args.rounds):
            quiet = puts(args, leader)
            lagging.begin()
            before = received(lagging)
            wait(lambda: received(lagging) > max(before, args.feed))  # noqa: B023
            cpu = leader.cpu_seconds()
            fed = puts(args, leader)
            cpu = leader.cpu_seconds() - cpu
            here = received(lagging)
            lagging.kill()
            ratios.append(fed.p99_us / quiet.p99_us)
            samples.append(Sample(fed.p99_us / 1000, cpu, fed.cpu_seconds))
            common.progress(
                f"round {number + 1}: down p50 {quiet.p50_us:.0f} p99 {quiet.p99_us:.0f} us; "
                f"transfer p50 {fed.p50_us:.0f} p99 {fed.p99_us:.0f} us, ratio {ratios[-1]:.2f}; "
                f"{here >> 20} MiB received; healthy cluster p99 {rest * 1000:.0f} us"
            )
    row = Row(f"put p99 at {RATE:.0f}/s, snapshot at {args.feed:,} B/s, against member down",
              "ms", 1.2, 1.1, False, [], samples, ratios)
    row.note = f"(healthy cluster {rest:.2f} ms)"
    return row


def usage(nodes: list[Node]) -> dict[str, float]:
    """Returns the CPU seconds that each node's consensus and applier have used."""
    found = {}
    for node in nodes:
        for role, pid in node.process_ids().items():
            if role in ("consensus", "applier"):
                found[f"{node.data_dir.name}'s {role}"] = cpu_seconds(pid)
    return found


def times_of(nodes: list[Node]) -> dict[str, float]:
    """Returns the time at which each stage was logged."""
    found = {}
    for node in nodes:
        for line in list(node.tail):
            try:
                record = json.loads(line)
            except ValueError:
                continue
            for text, name in STAGES:
                if record.get("msg") == text:
                    found[name] = datetime.datetime.fromisoformat(record["ts"]).timestamp()
    return found


def catch_up(args: argparse.Namespace) -> list[Row]:
    """Measures how long a member takes to catch up, and the put p99 during that time."""
    whole, ratios, samples = [], [], []
    for number in range(args.rounds):
        with lagging_cluster(args) as (cluster, leader, lagging, rest):
            quiet = puts(args, leader)
            ended = threading.Event()
            found: list[native.Result] = []
            load = threading.Thread(
                target=lambda: found.append(puts(args, leader, ended.is_set))  # noqa: B023
            )
            if not args.alone:
                load.start()
            begun, cpu = time.time(), usage([leader])
            lagging.begin()
            goal = applied(leader)[0]

            def caught_up() -> bool:
                try:
                    return applied(lagging)[0] >= goal  # noqa: B023
                except OSError:
                    return False

            wait(caught_up)
            took = time.time() - begun
            used = {name: seconds - cpu.get(name, 0) for name, seconds in
                    usage([leader, lagging]).items()}
            ended.set()
            stages, before = [], begun
            for name, at in sorted(times_of(cluster.nodes).items(), key=lambda item: item[1]):
                stages.append(f"{name} {at - before:.2f}")
                before = at
            whole.append(Sample(took, sum(used.values())))
            text = f"round {number + 1}: caught up in {took:.2f} s ({', '.join(stages)}); CPU " + (
                ", ".join(f"{name} {seconds:.2f}" for name, seconds in used.items()))
            if not args.alone:
                load.join()
                ratios.append(found[0].p99_us / quiet.p99_us)
                samples.append(Sample(found[0].p99_us / 1000))
                text += (
                    f"; p99 while down {quiet.p99_us:.0f} us, during catch-up (worst second) "
                    f"{found[0].p99_us:.0f} us; healthy cluster {rest * 1000:.0f} us")
            common.progress(text)
    speed = args.bytes / statistics.median(sample.value for sample in whole) / (1 << 20)
    first = Row(f"catch-up of {args.bytes >> 20} MiB", "s", 0.7, 0.5, False, [], whole)
    first.note = f"({speed:.0f} MiB/s)"
    if args.alone:
        return [first]
    second = Row("put p99 during catch-up, worst second, against member down", "ms", 1.2, 1.1,
                 False, [], samples, ratios)
    return [first, second]


def rows(args: argparse.Namespace) -> list[Row]:
    """Returns the rows of the parts that are not skipped."""
    made = [] if args.skip == "slow" else [slow(args)]
    return made + ([] if args.skip == "catch-up" else catch_up(args))


if __name__ == "__main__":
    chosen = options()
    common.print_header(chosen)
    common.print_rows(chosen, rows(chosen))
