"""Three members of NATS, which fsync each write before they acknowledge it, as kvnode does."""

import json
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from urllib.request import urlopen

from bench.harness.servers import TIMEOUT_SECONDS
from bench.native import programs
from tests.support.servers.process import Server, free_ports
from tests.support.waiting import wait_until

MEMBERS = 3


class NatsMember(Server):
    """`routes` are the peer ports of all members, and `number` is this member's index in them."""

    name = "NATS"

    def __init__(self, folder: Path, number: int, routes: list[int]) -> None:
        port, self._monitor_port = free_ports(2)
        self.member_name = f"n{number}"
        self.endpoint = f"nats://127.0.0.1:{port}"
        config = {
            "server_name": self.member_name,
            "listen": f"127.0.0.1:{port}",
            "http": f"127.0.0.1:{self._monitor_port}",
            # By default, NATS calls fsync only every two minutes.
            "jetstream": {"store_dir": str(folder / self.member_name), "sync_interval": "always"},
            "cluster": {
                "name": "bench",
                "listen": f"127.0.0.1:{routes[number]}",
                "routes": [f"nats://127.0.0.1:{route}" for route in routes],
            },
        }
        path = folder / f"{self.member_name}.conf"
        path.write_text(json.dumps(config, indent=2))
        argv = [str(programs.nats_server()), "--config", str(path)]
        super().__init__(argv, lambda line: "Server is ready" in line)

    def monitor(self, page: str) -> Any:
        """Returns a monitoring page, decoded."""
        url = f"http://127.0.0.1:{self._monitor_port}/{page}"
        with urlopen(url, timeout=TIMEOUT_SECONDS) as response:
            return json.load(response)


def leader_first(members: list[NatsMember]) -> list[NatsMember]:
    """Sorts the members, so that the first is the leader of the bucket, if there is one."""

    def leads(member: NatsMember) -> bool:
        return any(
            stream["cluster"].get("leader") == member.member_name
            for account in member.monitor("jsz?streams=true").get("account_details", [])
            for stream in account.get("stream_detail", [])
        )

    return sorted(members, key=leads, reverse=True)


def _reaches_all(member: NatsMember) -> bool:
    others = member.monitor("jsz")["meta_cluster"].get("replicas", [])
    return sum(other["current"] for other in others) == MEMBERS - 1


@contextmanager
def running_nats(parent: Path) -> Iterator[list[NatsMember]]:
    """Yields the members once they can create a bucket. Their data is below `parent`."""

    with TemporaryDirectory(dir=parent) as folder, ExitStack() as stack:
        routes = free_ports(MEMBERS)
        members = [NatsMember(Path(folder), number, routes) for number in range(MEMBERS)]
        for member in members:
            member.start()
            stack.callback(member.kill)
        wait_until(lambda: any(map(_reaches_all, members)), "a cluster of NATS", TIMEOUT_SECONDS)
        yield members
