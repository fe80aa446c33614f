"""What does a member that is behind all of the log cost, and how soon is it whole again?

Three members on this machine; one is away while --bytes are put, more than the log keeps, and then
is fed a snapshot. Puts come to the leader at a fixed rate, timed from the moment they were due.

slow feeding   at --feed bytes a second; put p99 while it is fed, over p99 while it is away: the
               same two members acknowledge in both. Beside it the p99 of all three at rest.
catch-up       at full speed; seconds of each stage, from its logs, and p99 meanwhile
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
LOOK_SECONDS = 0.02
WAIT_SECONDS_MAX = 600.0
STAGES = (
    ("sending a snapshot to a member", "asked for"),
    ("created a snapshot for lagging members", "copied"),
    ("a snapshot was received, verified and synced", "sent and checked"),
    ("installed a snapshot", "installed"),
)


def options() -> argparse.Namespace:
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--bytes", type=int, default=1 << 30, help="values put, of 1 KiB")
    parser.add_argument("--feed", type=int, default=1_000_000, help="slow feeding, bytes a second")
    parser.add_argument("--skip", choices=("slow", "catch-up"), help="leaves one part out")
    parser.add_argument("--alone", action="store_true", help="no puts beside a catch-up")
    return common.options(parser)


@contextmanager
def behind(args: argparse.Namespace, *more: str) -> Iterator[tuple[Cluster, Node, Node, float]]:
    """(cluster, leader, the member that is away, p99 of all three) once the bytes are put."""
    kept = {"KVNODE_TEST_LOG_KEPT_BYTES": str(KEPT_BYTES)}
    flags = ("--quota-backend-bytes", str(peers.QUOTA_BYTES), *args.node_flag, *more)
    with peers.folder(args) as path:
        cluster = Cluster(path, 3, *flags, env=kept)
        try:
            cluster.start()
            leader = cluster.leader()
            rest = puts(args, leader).p99_us / 1000
            away = cluster.followers()[0]
            away.kill()
            count = args.bytes // 1024
            for file in peers.record_files(args, count, 1024):
                with file.open("rb") as records:
                    while block := records.read((8 + gen.KEY_BYTES + 1024) * 100_000):
                        bulk.feed(leader.endpoint, encode_put_batches(block, 1000))
            time.sleep(SETTLE_SECONDS)   # what the load left to write back is not quiet
            yield cluster, leader, away, rest
        except BaseException:
            for node in cluster.nodes:
                print(*list(node.tail)[-30:], sep="\n", file=sys.stderr)
            raise
        finally:
            cluster.kill()


def puts(args: argparse.Namespace, leader: Node, until: Callable[[], bool] | None = None
         ) -> native.Result:
    """Paced puts for --seconds, or in short runs until that is true (the last run's p99 is kept
    of the run with the highest)."""
    with native.driver(leader.endpoint, native.PACED, reads=False, key_space=10_000,
                       seed=args.seed, draw_seed=5) as load:
        if until is None:
            return load.run(args.seconds, rate=RATE)
        found = []
        while not until():
            found.append(load.run(1.0, rate=RATE))
        return max(found, key=lambda result: result.p99_us)


def received(node: Node) -> int:
    """Bytes of a snapshot on its way into a member."""
    state = node.data_dir / "member" / "state"
    return sum(path.stat().st_size for path in state.glob("*.incoming/data.mdb"))


def wait(done: Callable[[], bool]) -> None:
    """Looks often until it is so."""
    until = time.monotonic() + WAIT_SECONDS_MAX
    while not done():
        if time.monotonic() > until:
            raise SystemExit("the member is not fed")
        time.sleep(LOOK_SECONDS)


def slow(args: argparse.Namespace) -> Row:
    """p99 while a member is fed slowly, over p99 while it is away."""
    ratios, samples = [], []
    rate = "--snapshot-send-rate-bytes", str(args.feed)
    with behind(args, *rate) as (_, leader, away, rest):
        for number in range(args.rounds):
            quiet = puts(args, leader)
            away.begin()
            before = received(away)
            wait(lambda: received(away) > max(before, args.feed))  # noqa: B023
            cpu = leader.cpu_seconds()
            fed = puts(args, leader)
            cpu = leader.cpu_seconds() - cpu
            here = received(away)
            away.kill()
            ratios.append(fed.p99_us / quiet.p99_us)
            samples.append(Sample(fed.p99_us / 1000, cpu, fed.cpu_seconds))
            common.progress(
                f"round {number + 1}: away p50 {quiet.p50_us:.0f} p99 {quiet.p99_us:.0f} us; fed "
                f"p50 {fed.p50_us:.0f} p99 {fed.p99_us:.0f} us, ratio {ratios[-1]:.2f}; "
                f"{here >> 20} MiB are there; all three at rest p99 {rest * 1000:.0f} us"
            )
    row = Row(f"put p99 at {RATE:.0f}/s, a member fed at {args.feed:,} B/s, against it away",
              "ms", 1.2, 1.1, False, [], samples, ratios)
    row.note = f"(all three at rest {rest:.2f} ms)"
    return row


def usage(nodes: list[Node]) -> dict[str, float]:
    """CPU seconds of consensus and applier of nodes, so far."""
    found = {}
    for node in nodes:
        for role, pid in node.process_ids().items():
            if role in ("consensus", "applier"):
                found[f"{node.data_dir.name}'s {role}"] = cpu_seconds(pid)
    return found


def times_of(nodes: list[Node]) -> dict[str, float]:
    """When each stage's line was written, by its text."""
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
    """Seconds until a member is whole again, and put p99 meanwhile."""
    whole, ratios, samples = [], [], []
    for number in range(args.rounds):
        with behind(args) as (cluster, leader, away, rest):
            quiet = puts(args, leader)
            ended = threading.Event()
            found: list[native.Result] = []
            load = threading.Thread(
                target=lambda: found.append(puts(args, leader, ended.is_set))  # noqa: B023
            )
            if not args.alone:
                load.start()
            begun, cpu = time.time(), usage([leader])
            away.begin()
            goal = applied(leader)[0]

            def caught_up() -> bool:
                try:
                    return applied(away)[0] >= goal  # noqa: B023
                except OSError:
                    return False

            wait(caught_up)
            took = time.time() - begun
            used = {name: seconds - cpu.get(name, 0) for name, seconds in
                    usage([leader, away]).items()}
            ended.set()
            stages, before = [], begun
            for name, at in sorted(times_of(cluster.nodes).items(), key=lambda item: item[1]):
                stages.append(f"{name} {at - before:.2f}")
                before = at
            whole.append(Sample(took, sum(used.values())))
            text = f"round {number + 1}: whole after {took:.2f} s ({', '.join(stages)}); CPU " + (
                ", ".join(f"{name} {seconds:.2f}" for name, seconds in used.items()))
            if not args.alone:
                load.join()
                ratios.append(found[0].p99_us / quiet.p99_us)
                samples.append(Sample(found[0].p99_us / 1000))
                text += (
                    f"; p99 away {quiet.p99_us:.0f} us, meanwhile (worst second) "
                    f"{found[0].p99_us:.0f} us; all three at rest {rest * 1000:.0f} us")
            common.progress(text)
    speed = args.bytes / statistics.median(sample.value for sample in whole) / (1 << 20)
    first = Row(f"catch-up of {args.bytes >> 20} MiB", "s", 0.7, 0.5, False, [], whole)
    first.note = f"({speed:.0f} MiB/s)"
    if args.alone:
        return [first]
    second = Row("put p99 meanwhile, its worst second, against the member away", "ms", 1.2, 1.1,
                 False, [], samples, ratios)
    return [first, second]


def rows(args: argparse.Namespace) -> list[Row]:
    """Both parts."""
    made = [] if args.skip == "slow" else [slow(args)]
    return made + ([] if args.skip == "catch-up" else catch_up(args))


if __name__ == "__main__":
    chosen = options()
    common.print_header(chosen)
    common.print_rows(chosen, rows(chosen))
