"""Runs stay below the quota together, and say what they leave in use."""

import re
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from kvnode import Client
from kvnode.base.limits import MIB
from kvnode.cli.main import run
from kvnode.loadgen.prefix_sandbox import PRELOAD_TXN_BYTES, PrefixSandbox
from kvnode.loadgen.quota import UNSEEN_RUNS, QuotaError, QuotaShare
from kvnode.loadgen.target import Target
from kvnode.loadgen.workload import read_workload
from tests.integration.loadgen.loads import ETCD, errors, limited_user, load, needs_etcd, url
from tests.support.servers.etcd import Etcd
from tests.support.servers.node import Node

LOCUSTFILE = """
import gevent
from kvnode.loadgen import locust_user

class Filler(locust_user.WorkloadUser):
    changes = {"count": 20, "value_size": 4096}
    running = 8

    def on_stop(self):
        super().on_stop()
        Filler.running -= 1
        if not Filler.running:
            gevent.spawn(self.environment.runner.quit)
"""


def server_with_quota(folder: Path, way: str, mib: int, *flags: str) -> Node | Etcd:
    return (Etcd if needs_etcd(way) else Node)(folder, f"--quota-backend-bytes={mib * MIB}", *flags)


def quota_of(stack: ExitStack, target: Target) -> QuotaShare:
    return stack.enter_context(closing(QuotaShare(target, stack.enter_context(target.client()))))


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("value_size", [10, 2100])
@pytest.mark.parametrize("way", ["grpc", ETCD])
def test_a_load_stops_before_the_quota(tmp_path: Path, way: str, value_size: int) -> None:
    with server_with_quota(tmp_path, way, 16) as server, Client(url(server), timeout=60) as client:
        with pytest.raises(QuotaError):
            load(url(server), read_workload("put", preload=True))
        for _ in range(3):
            measurement = load(
                url(server), read_workload("bulk", value_size=value_size, duration=600)
            )
            assert measurement.reached_quota and not errors(measurement)
        assert 4 * MIB < client.status().db_size_in_use < 0.8 * 16 * MIB


def test_runs_that_claim_at_once_never_get_more_than_the_room(node: Node, client: Client) -> None:
    with ExitStack() as stack, ThreadPoolExecutor(12) as pool:
        quotas = [quota_of(stack, Target("test", [url(node)], 60)) for _ in range(12)]
        # With more kept, the other eleven can leave under 1% to a run that loses every race.
        room, kept = quotas[0].fullest().room, 8 * MIB
        list(pool.map(lambda quota: quota.end(kept, has_written=True), quotas))
        held = [0] * len(quotas)
        for _ in range(3):
            held = list(pool.map(lambda quota, old: quota.renew(kept, old), quotas, held))
            assert sum(held) + len(quotas) * kept <= room
        assert quotas[0].begin(kept) > room / 100
    assert not client.leases().leases


def test_a_user_who_may_not_list_leases_takes_a_small_share(tmp_path: Path) -> None:
    with Node(tmp_path / "data", "--bcrypt-cost=4") as node, ExitStack() as stack:
        client = stack.enter_context(Client(url(node), timeout=60))
        quota = quota_of(stack, limited_user(node, client))
        assert 0 < quota.begin(0) < quota.fullest().room / UNSEEN_RUNS


@pytest.mark.slow(seconds=25)
@pytest.mark.parametrize("way", ["grpc", "etcd"])
def test_runs_that_do_not_see_each_other_load_their_keys_in_parts(tmp_path: Path, way: str) -> None:
    """The keys of each of the six fit into the store, but those of two do not."""

    def fill(count: int) -> None:
        with PrefixSandbox(target, verify=True) as sandbox:
            workload = read_workload("range", count=count, value_size=100 * 1024, total=1)
            sandbox.prepare(workload)
            assert root.range(sandbox.prefix, prefix=True, count_only=True).count == count
            assert not errors(sandbox.run(workload))

    with server_with_quota(tmp_path, way, 48, "--bcrypt-cost=4") as server, ExitStack() as stack:
        target = limited_user(server, stack.enter_context(Client(url(server), timeout=60)))
        root = stack.enter_context(Client(url(server), timeout=60, user="root", password="pw"))
        fill(23)
        with ThreadPoolExecutor(6) as pool:
            outcomes = [pool.submit(fill, 140) for _ in range(6)]
        # All six may find room for one more request at the same moment.
        assert root.status().db_size_in_use < 0.8 * 48 * MIB + 5 * PRELOAD_TXN_BYTES
        assert not root.alarms().alarms
        assert {type(outcome.exception()) for outcome in outcomes} <= {QuotaError, type(None)}


@pytest.mark.slow(seconds=40)
@pytest.mark.parametrize(
    "how", ["put --val-size 4096 --key-space-size 50", "bulk --val-size 8", "locust"]
)
@pytest.mark.parametrize("way", ["grpc", "etcd"])
def test_many_runs_together_stay_below_the_quota(tmp_path: Path, way: str, how: str) -> None:
    """Deleting the tiny keys of `bulk` takes about as much room as writing them."""
    (tmp_path / "locustfile.py").write_text(LOCUSTFILE)
    with server_with_quota(tmp_path / "data", way, 48) as server:
        lines = [
            f"kvnode bench {how} --duration 2m --endpoints {url(server)} --prefix /{number}/"
            for number in range(8)
        ]
        if how == "locust":
            lines = [f"locust --headless -u 8 -r 8 --only-summary --host {url(server)}"]
        with Client(url(server), timeout=60) as client:
            for _ in range(2):
                for process in [
                    subprocess.Popen([sys.executable, "-m", *line.split()], cwd=tmp_path)
                    for line in lines
                ]:
                    process.wait(180)
                assert 4 * MIB < client.status().db_size_in_use < 0.8 * 48 * MIB
            assert not client.range("", prefix=True).kvs and not client.leases().leases
            assert not client.alarms().alarms


def test_a_run_says_what_it_leaves_only_near_the_quota(
    bench: Callable[..., str], tmp_path: Path
) -> None:
    with (
        Node(tmp_path / "node", f"--quota-backend-bytes={100 * MIB}") as node,
        Client(url(node), timeout=60) as client,
    ):
        load = f"put --key-space-size 9 --val-size 100KiB --endpoints {node.address}"
        for _ in range(37):
            client.put("filler", bytes(MIB))
        assert "MiB" not in bench(f"{load} --total 91")
        said = bench(f"{load} --total 91")  # one more such run would pass 60%
        left = float(re.findall(r"has left ([\d.]+) MiB more in use", said)[0]) * MIB
        assert left == pytest.approx(100 * 100 * 1024, rel=0.2) and "compact" not in said
        said = bench(f"{load} --total 91")
        assert run([*re.findall(r"`kvnode ([^`]*)` frees it", said)[0].split(), "--physical"]) == 0
        assert client.status().db_size_in_use < left / 2
