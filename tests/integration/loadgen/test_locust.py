"""A Locust master with two workers."""

import json
import re
import subprocess
import sys
from pathlib import Path
from urllib.request import urlopen

import pytest

from kvnode import Client
from tests.support.servers.node import Node
from tests.support.servers.process import free_ports

LOCUSTFILE = """
from kvnode.loadgen import locust_user

class Shop(locust_user.WorkloadUser):
    workload = "shop.yaml"
    verify = True
"""
WORKLOAD = """
rate: 500
keys: {carts: {count: 100, leases: 2}}
operations: {update: {kind: put}, renew: {kind: keep-alive}}
watchers: [{}]
"""


def calls(node: Node, method: str) -> int:
    with urlopen(f"http://{node.address}/metrics") as response:
        pattern = rf'grpc_server_started_total{{[^}}]*grpc_method="{method}"[^}}]*}} (\S+)'
        return int(sum(map(float, re.findall(pattern, response.read().decode()))))


@pytest.mark.slow
def test_the_totals_match_the_servers_counters(node: Node, client: Client, tmp_path: Path) -> None:
    (tmp_path / "locustfile.py").write_text(LOCUSTFILE)
    (tmp_path / "shop.yaml").write_text(WORKLOAD)
    locust, (port,) = [sys.executable, "-m", "locust"], free_ports(1)
    workers = [
        subprocess.Popen([*locust, "--worker", f"--master-port={port}"], cwd=tmp_path)
        for _ in range(2)
    ]
    try:
        master = subprocess.run(
            [
                *locust,
                "--master",
                "--master-bind-host=127.0.0.1",
                f"--master-bind-port={port}",
                "--expect-workers=2",
                "--headless",
                "--users=2",
                "--spawn-rate=2",
                "--run-time=10s",
                "--json",
                f"--host=http://{node.address},http://localhost:{node.port}",
            ],
            cwd=tmp_path,
            stdout=subprocess.PIPE,
            check=True,
            timeout=200,
        )
        assert [worker.wait(60) for worker in workers] == [0, 0]
    finally:
        for worker in workers:
            worker.kill()
    totals = {entry["name"]: entry["num_requests"] for entry in json.loads(master.stdout)}
    assert totals["update"] == calls(node, "Put") > 0
    assert totals["renew"] == calls(node, "LeaseKeepAlive") > 0
    assert calls(node, "Watch") == 2
    assert not client.range("", prefix=True).kvs and not client.leases().leases
