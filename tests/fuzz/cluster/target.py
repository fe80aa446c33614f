"""The cluster under attack, and the checks that it must pass."""

import re
import socket
import sys
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

from google.protobuf.message import Message

from kvnode.base.limits import MIB
from kvnode.proto import rpc_pb2 as pb
from tests.support.clients.users import FLAGS, Server, both
from tests.support.servers.authority import Authority
from tests.support.servers.cluster import Cluster, MemberNode
from tests.support.servers.curve_keys import CurveKeys
from tests.support.servers.node import CLI, ROOT
from tests.support.servers.process import anonymous_bytes, free_ports

CLIENTS_BYTES = 128 * MIB
GROWTH_BYTES_MAX = CLIENTS_BYTES * 1.2
HELD_MAX = 200
PUT_SECONDS = 60
FAULT = re.compile(
    "Traceback|Exception ignored|Assertion failed|a process died|the node stops"
    "|ERROR: AddressSanitizer|runtime error:"
)


class Output(deque[str]):
    """A node's last lines. It keeps each line that shows a fault, and those after it."""

    def __init__(self) -> None:
        super().__init__(maxlen=60)
        self.fault: list[str] = []

    def append(self, line: str) -> None:
        super().append(line)
        if 0 < len(self.fault) < 40 or (not self.fault and FAULT.search(line)):
            self.fault.append(line.replace("\\n", "\n")[-3000:])


class Target:
    """Three members with every kind of listener. The user `al` may read and write all keys.

    The last member's native port requires CURVE, so its kind is "curve" instead of "native".
    """

    def __init__(self, folder: Path, checkout: Path, variables: dict[str, str]) -> None:
        self.is_this_checkout = checkout.resolve() == ROOT
        authority = Authority(folder)
        self.certificate = own = authority.member()
        self.cluster = Cluster(
            folder,
            3,
            *FLAGS,
            *authority.peer_flags(own),
            f"--cert-file={own.cert}",
            f"--key-file={own.key}",
            f"--max-all-clients-bytes={CLIENTS_BYTES}",
            "--max-client-bytes=32MiB",
            "--wal-segment-bytes=4MiB",
            "--max-learners=4",
            "--election-timeout=3000",
            "--auto-compaction-retention=10s",
            env=variables | {"PYTHONPATH": str(checkout)},
        )
        self.ports = [self._add_listeners(node) for node in self.cluster.nodes]
        self.curve_keys = CurveKeys(folder)
        self.cluster.nodes[-1].argv += self.curve_keys.flags
        self.ports[-1]["curve"] = self.ports[-1].pop("native")
        self.outputs = [Output() for _ in self.cluster.nodes]
        for node, output in zip(self.cluster.nodes, self.outputs, strict=True):
            if not self.is_this_checkout:
                node.argv[: len(CLI)] = [sys.executable, "-P", "-m", "kvnode"]
            node.tail = output
        self.tokens: dict[str, str] = {}
        self.held: deque[socket.socket] = deque()
        self.growth_bytes = 0

    @staticmethod
    def _add_listeners(node: MemberNode) -> dict[str, int]:
        ports = dict(zip(("client-tls", "peer-tls", "metrics"), free_ports(3), strict=True))
        for kind in ("client", "peer"):
            at = node.argv.index(f"--listen-{kind}-urls") + 1
            node.argv[at] += f",https://127.0.0.1:{ports[f'{kind}-tls']}"
        node.argv.append(f"--listen-metrics-urls=http://127.0.0.1:{ports['metrics']}")
        peer = int(node.peer_url.rpartition(":")[2])
        return ports | {"client": node.port, "native": node.zmq_port, "peer": peer}

    def start(self) -> None:
        self._start_members()
        self.ids = [self.cluster.status(node).header.member_id for node in self.cluster.nodes]
        self.servers[0].start_auth()
        self.servers[0].make_user("al", both(b"\0", b"\0"))
        self.check_puts()

    def _start_members(self) -> None:
        self.cluster.start()
        self.servers = [Server(node.port, self.tokens) for node in self.cluster.nodes]
        self.bytes_at_start = {
            (role, pid): anonymous_bytes(pid)
            for node in self.cluster.nodes
            for role, pid in node.process_ids().items()
        }

    def close(self) -> None:
        self.release(0)
        self.cluster.kill()

    # --- for the attacks ------------------------------------------------------------------------

    def port(self, rng: Random, *kinds: str) -> int:
        return rng.choice([ports[kind] for ports in self.ports for kind in kinds if kind in ports])

    def token(self, rng: Random) -> str:
        return rng.choice(["", "wrong", self.tokens["al"], f"Bearer {self.tokens['al']}"])

    def hold(self, sock: socket.socket) -> None:
        """Leaves a connection open for a while, without reading from it."""
        self.held.append(sock)
        self.release(HELD_MAX)

    def release(self, keep: int) -> None:
        while len(self.held) > keep:
            self.held.popleft().close()

    def undo_settings(self) -> None:
        """Undoes what an operator or a member may rightly do: alarms, and disabled logins."""
        server = self.servers[0]
        server.call("Auth/AuthEnable", pb.AuthEnableRequest(), "")
        for user in ("root", "al"):
            server.log_in(user)
        for alarm in self._call("Maintenance/Alarm", pb.AlarmRequest()).alarms:
            self._call(
                "Maintenance/Alarm",
                pb.AlarmRequest(action="DEACTIVATE", memberID=alarm.memberID, alarm=alarm.alarm),
            )

    def _replace_learners(self) -> None:
        """Removes the added members, and adds the `learner` that the attacks play with."""
        for member in self._call("Cluster/MemberList", pb.MemberListRequest()).members:
            if member.ID not in self.ids:
                self._call("Cluster/MemberRemove", pb.MemberRemoveRequest(ID=member.ID))
        request = pb.MemberAddRequest(peerURLs=["http://127.0.0.1:1"], isLearner=True)
        self.learner = self._call("Cluster/MemberAdd", request).member.ID
        self.status = self._call("Maintenance/Status", pb.StatusRequest())

    def _call(self, name: str, request: Message) -> Any:
        return self.servers[0].done(name, request)

    # --- checks, which raise AssertionError -------------------------------------------------------

    def faults(self) -> list[str]:
        """Returns the log lines of each member that has reported a death or a traceback."""
        return ["\n".join(output.fault) for output in self.outputs if output.fault]

    def check_processes(self) -> None:
        assert not self.faults()
        for (role, pid), before in self.bytes_at_start.items():
            growth = anonymous_bytes(pid) - before
            assert growth <= GROWTH_BYTES_MAX, f"{role} has grown by {growth // MIB} MiB"
            self.growth_bytes = max(self.growth_bytes, growth)

    def check_puts(self) -> None:
        """Every member must accept a put. Then the attack continues with a new learner."""
        self._retry(self._put)
        self._retry(self._replace_learners)

    def _put(self) -> None:
        self.undo_settings()
        for server in self.servers:
            server.done("KV/Put", pb.PutRequest(key=b"check", value=b"v"))

    def _retry(self, step: Callable[[], None]) -> None:
        """Repeats a step that may fail for a moment, as during an election."""
        end = time.monotonic() + PUT_SECONDS
        while True:
            self.check_processes()
            try:
                return step()
            except AssertionError as error:
                assert time.monotonic() < end, f"the cluster has stopped serving: {error}"
                time.sleep(0.1)

    def check_restart(self) -> None:
        """The members must survive a kill with whatever the attack has left in their logs."""
        self._retry(self._put)
        self.close()
        self._start_members()
        self.check_puts()
        if self.is_this_checkout:  # only then can the test read the memtables
            self.cluster.settle()
        self.cluster.stop()
        assert not self.faults()
        self.cluster.fsck()
