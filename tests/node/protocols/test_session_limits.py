"""Sessions can't fill the quota, root can end them, and an evicted write stays in doubt."""

import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from kvnode import Client
from kvnode.base.codes import AMBIGUOUS, Code, Kind
from kvnode.base.errors import RequestError
from kvnode.base.limits import MIB, OUTCOME_BYTES_PER_USER_MAX
from kvnode.proto import rpc_pb2 as pb
from kvnode.proto.kvnodepb_pb2 import TxnBatch
from tests.oracle.requests import Put
from tests.support.clients.binding import Binding
from tests.support.clients.users import FLAGS, Server
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

# Each item has one empty operation, which needs no permission. The refusals take 3.8 KB.
REFUSED = TxnBatch(txns=[pb.TxnRequest(success=[{}])] * 1300).SerializeToString()


def fill(node: Node, user: str, sessions: int, requests: int) -> None:
    for _ in range(sessions):
        with closing(Binding(node.endpoint)) as binding:
            binding.hello(want=True, user=user, password="pw")
            for sequence in range(1, requests + 1):
                assert binding.ask(Kind.TXN_BATCH, REFUSED, sequence).code == Code.OK


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize(
    ("sessions", "requests"),
    [
        (12, 70),
        pytest.param(1, 2200, marks=pytest.mark.slow(seconds=10)),
        pytest.param(900, 1, marks=pytest.mark.slow(seconds=40)),
    ],
)
def test_a_user_without_a_role_cannot_fill_the_quota(
    tmp_path: Path, sessions: int, requests: int
) -> None:
    with Node(tmp_path / "data", *FLAGS, f"--quota-backend-bytes={6 * MIB}") as node:
        server = Server(node.port)
        server.done("Auth/UserAdd", pb.AuthUserAddRequest(name="al", password="pw"))
        server.start_auth()
        fill(node, "al", sessions, requests)
        with Client(node.endpoint, user="root", password="pw") as root:
            root.put("k", "v")
            assert root.status().db_size_in_use < 1.25 * OUTCOME_BYTES_PER_USER_MAX
            with closing(Binding(node.endpoint)) as binding:
                binding.hello(want=True, user="al", password="pw")
                root.user_delete("al")
                assert binding.ask(Kind.TXN_BATCH, REFUSED, 1).code == Code.INVALID_AUTH_TOKEN
            assert root.status().db_size_in_use < 0.1 * MIB


def test_root_ends_sessions_and_nospace_clears(tmp_path: Path) -> None:
    with Node(tmp_path / "data", *FLAGS, f"--quota-backend-bytes={MIB // 2}") as node:
        server = Server(node.port)
        server.make_user("al")
        server.start_auth()
        fill(node, "al", 3, 60)
        with (
            Client(node.endpoint, user="root", password="pw") as root,
            Client(node.endpoint, user="al", password="pw") as al,
        ):
            wait_until(lambda: root.alarms().alarms, "NOSPACE is raised")
            with pytest.raises(RequestError, match="permission denied"):
                al.end_sessions(None)
            command = [
                sys.executable,
                "-m",
                "kvnode",
                "session",
                "end",
                "al",
                "--user=root:pw",
                f"--endpoints=http://{node.address}",
            ]
            assert subprocess.check_output(command, timeout=60) == b"Sessions ended: 3\n"
            wait_until(lambda: not root.alarms().alarms, "NOSPACE is cleared")
            revision = root.put("k", "v").header.revision
            assert root.end_sessions(None).ended == 1
            assert root.put("k", "v").header.revision == revision + 1


def test_a_write_that_the_gateway_resent_stays_in_doubt(tmp_path: Path) -> None:
    """The client made only one attempt, so it would take OUTCOME_UNKNOWN to mean "not executed"."""
    lost = {"KVNODE_FAILPOINT": "applier:result:10:drop"}  # a few results open sessions
    put, sequences = Put(b"k").encode(), range(1, 11)
    with (
        Node(tmp_path / "data", env=lost) as node,
        Client(node.endpoint) as other,
        closing(Binding(node.endpoint)) as binding,
    ):
        binding.hello(want=True)
        for n in sequences:
            binding.request((n, Kind.PUT, n, put))
            wait_until(lambda n=n: other.range("k").header.revision > n, "the put is executed")
        assert other.end_sessions(None).ended == 1
        node.kill_process("applier")
        (failed,) = (code for n in sequences if (code := binding.answer(n).code))
        assert failed in AMBIGUOUS
        assert binding.ask(Kind.PUT, put, 1).code == Code.OUTCOME_UNKNOWN
        assert other.range("k").kvs[0].version == len(sequences)
