"""The member and endpoint commands match etcdctl's output and exit statuses.

The expected texts come from etcdctl 3.7.1 with three members of etcd 3.7.1. tests/cluster compares
the two programs directly.
"""

import json
import re
from collections.abc import Iterator
from functools import partial
from typing import Any

import pytest

from kvnode.base.codes import Code, Kind
from kvnode.base.wire.protocol import Opcode
from kvnode.cli.output.tables import draw
from kvnode.client.client import Client
from kvnode.conformance.faults import drop_and_cut
from kvnode.proto import kvnodepb_pb2, rpc_pb2
from tests.support.clients.commands import CLUSTER, MEMBER, TERM, Done, Run, header, ok
from tests.support.faults.proxied import Member, proxied
from tests.support.servers.node import Node

pytestmark = pytest.mark.smoke

OTHER = 0x2943212F5E2CF73
UNSTARTED = "Warning: member 7 is left out: it has not started yet\n"
TOOK = r"[0-9.]+(µs|ms|s)"
HEADER = rpc_pb2.ResponseHeader(cluster_id=CLUSTER, member_id=MEMBER, revision=1, raft_term=TERM)


class Recorded:
    """A member that describes the cluster from which the expected texts come."""

    def __init__(self, port: Member, members: list[Any]) -> None:
        self.port, self.endpoint, self.members = port, port.endpoint, members
        self.leader = MEMBER
        self.alarms: list[Any] = []
        self.changes: list[Any] = []
        port.responders = {
            Kind.STATUS: self.status,
            Kind.ALARM: lambda _: rpc_pb2.AlarmResponse(header=HEADER, alarms=self.alarms),
            Kind.MEMBER_LIST: lambda _: kvnodepb_pb2.MemberListResponse(
                header=HEADER, members=members
            ),
            Kind.MEMBER_ADD: self.add,
            Kind.MEMBER_REMOVE: partial(self.change, "MemberRemove"),
            Kind.MEMBER_UPDATE: partial(self.change, "MemberUpdate"),
            Kind.MEMBER_PROMOTE: partial(self.change, "MemberPromote"),
            Kind.MOVE_LEADER: partial(self.change, "MoveLeader"),
        }

    def status(self, _: bytes) -> Any:
        return rpc_pb2.StatusResponse(
            header=HEADER,
            version="3.7.0",
            dbSize=20480,
            leader=self.leader,
            raftIndex=26,
            raftTerm=TERM,
            raftAppliedIndex=26,
            dbSizeInUse=12288,
            storageVersion="3.7.0",
            dbSizeQuota=2147483648,
        )

    def change(self, method: str, body: bytes) -> Any:
        self.changes.append(getattr(rpc_pb2, f"{method}Request").FromString(body))
        return getattr(rpc_pb2, f"{method}Response")(header=HEADER)

    def add(self, body: bytes) -> Any:
        response = self.change("MemberAdd", body)
        response.member.CopyFrom(
            rpc_pb2.Member(
                ID=0x43FA087022D9EAB6,
                peerURLs=["http://127.0.0.1:23804"],
                isLearner=self.changes[-1].isLearner,
            )
        )
        for member in (*self.members, response.member):
            response.members.add().MergeFromString(member.SerializeToString())
        return response


@pytest.fixture
def nodes(node: Node) -> Iterator[list[Recorded]]:
    """Two endpoints with the same member table. Both use the first one's ID in headers."""
    with proxied(node, 2) as [first, second]:
        members = [
            kvnodepb_pb2.Member(
                ID=OTHER, name="b", peerURLs=["http://127.0.0.1:23802"],
                clientURLs=["http://127.0.0.1:23792"], zmqURLs=[second.endpoint],
            ),
            kvnodepb_pb2.Member(ID=7, peerURLs=["http://h:1", "http://h:2"], isLearner=True),
            kvnodepb_pb2.Member(
                ID=MEMBER, name="a", peerURLs=["http://127.0.0.1:23801"],
                clientURLs=["http://127.0.0.1:23791"], zmqURLs=[first.endpoint],
            ),
        ]  # fmt: skip
        yield [Recorded(first, members), Recorded(second, members)]


@pytest.fixture
def ctl(nodes: list[Recorded], bare: Run, monkeypatch: pytest.MonkeyPatch) -> Run:
    """Returns a function that runs a command against the first endpoint."""
    monkeypatch.setenv("KVNODE_ENDPOINTS", nodes[0].endpoint)
    return bare


def out(done: Done) -> bytes:
    """Checks the warning about the unstarted member and returns the standard output."""
    assert (done.status, done.err) == (0, UNSTARTED)
    return done.out


def test_member_list(ctl: Run, nodes: list[Recorded]) -> None:
    assert ok(ctl("member", "list")).decode() == (
        f"{OTHER:x}, started, b, http://127.0.0.1:23802, http://127.0.0.1:23792, false\n"
        "7, unstarted, , http://h:1,http://h:2, , true\n"
        f"{MEMBER:x}, started, a, http://127.0.0.1:23801, http://127.0.0.1:23791, false\n"
    )
    table = ok(ctl("member", "list", "-w", "table")).decode().splitlines()
    lines = "─" * 18, "─" * 11, "─" * 6, "─" * 24, "─" * 24, "─" * 12
    assert table[:4] == [
        f"┌{'┬'.join(lines)}┐",
        "│        ID        │  STATUS   │ NAME │       PEER ADDRS       │"
        "      CLIENT ADDRS      │ IS LEARNER │",
        f"├{'┼'.join(lines)}┤",
        f"│  {OTHER:x} │   started │    b │ http://127.0.0.1:23802 │"
        " http://127.0.0.1:23792 │      false │",
    ]
    output = ok(ctl("member", "list", "--consistency=s", "-w", "json")).decode()
    lists = nodes[0].port.requests(Kind.MEMBER_LIST)
    assert [
        rpc_pb2.MemberListRequest.FromString(request.body).linearizable for request in lists
    ] == [
        True,
        True,
        False,
    ]
    assert output.startswith(f'{{{header(1)},"members":[{{"ID":{OTHER},"name":"b","peerURLs":["htt')
    assert json.loads(output)["members"][1] == {
        "ID": 7, "peerURLs": ["http://h:1", "http://h:2"], "isLearner": True,
    }  # fmt: skip
    assert json.loads(output)["members"][2]["zmqURLs"] == [nodes[0].endpoint]
    output = ok(ctl("member", "list", "-w", "json", "--hex")).decode()
    assert output.startswith(
        f'{{"header":{{"cluster_id":"{CLUSTER:x}","member_id":"{MEMBER:x}","revision":1,'
        f'"raft_term":2}},"members":[{{"ID":"{OTHER:x}","name":"b"'
    )


def test_member_add(ctl: Run, nodes: list[Recorded]) -> None:
    output = ok(ctl("member", "add", "d", "--peer-urls=http://127.0.0.1:23804,http://x:1"))
    assert output.decode() == (
        f"Member 43fa087022d9eab6 added to cluster {CLUSTER:x}\n"
        "\n"
        'ETCD_NAME="d"\n'
        'ETCD_INITIAL_CLUSTER="b=http://127.0.0.1:23802,=http://h:1,=http://h:2,'
        'a=http://127.0.0.1:23801,d=http://127.0.0.1:23804"\n'
        'ETCD_INITIAL_ADVERTISE_PEER_URLS="http://127.0.0.1:23804,http://x:1"\n'
        'ETCD_INITIAL_CLUSTER_STATE="existing"\n'
    )
    request = rpc_pb2.MemberAddRequest(peerURLs=["http://127.0.0.1:23804", "http://x:1"])
    assert nodes[0].changes == [request]
    output = ok(ctl("member", "add", "d", "--peer-urls=http://127.0.0.1:23804", "--learner"))
    assert output.startswith(b"Member 43fa087022d9eab6 added as learner to cluster 6683")
    assert nodes[0].changes[-1].isLearner
    output = ok(ctl("member", "add", "d", "--peer-urls=http://127.0.0.1:23804", "-w", "json"))
    assert list(json.loads(output)) == ["header", "member", "members"]
    assert len(json.loads(output)["members"]) == 4


def test_membership_changes(ctl: Run, nodes: list[Recorded]) -> None:
    cluster = f"cluster {CLUSTER:x}\n"
    assert ok(ctl("member", "remove", "43fa087022d9eab6")).decode() == (
        f"Member 43fa087022d9eab6 removed from {cluster}"
    )
    assert ok(ctl("member", "promote", "7")).decode() == (
        f"Member                7 promoted in {cluster}"
    )
    assert ok(ctl("member", "update", "7", "--peer-urls", "http://a:1,http://b:2")).decode() == (
        f"Member                7 updated in {cluster}"
    )
    assert nodes[0].changes == [
        rpc_pb2.MemberRemoveRequest(ID=0x43FA087022D9EAB6),
        rpc_pb2.MemberPromoteRequest(ID=7),
        rpc_pb2.MemberUpdateRequest(ID=7, peerURLs=["http://a:1", "http://b:2"]),
    ]
    assert json.loads(ok(ctl("member", "remove", "7", "-w", "json")))["header"]["raft_term"] == 2


def test_a_change_is_sent_once(ctl: Run, nodes: list[Recorded]) -> None:
    nodes[0].port.losses = [drop_and_cut]
    done = ctl("member", "remove", "7")
    assert (done.status, len(nodes[0].changes)) == (7, 1)
    assert "the request may have been executed" in done.err


def test_move_leader(ctl: Run, nodes: list[Recorded]) -> None:
    assert ok(ctl("move-leader", f"{OTHER:x}")).decode() == (
        f"Leadership transferred from {MEMBER:x} to {OTHER:x}\n"
    )
    assert nodes[0].changes == [rpc_pb2.MoveLeaderRequest(targetID=OTHER)]
    # The endpoint is not the leader, so the command finds the leader in the member list.
    nodes[0].leader = OTHER
    assert ok(ctl("move-leader", "7")).decode() == f"Leadership transferred from {OTHER:x} to 7\n"
    assert len(nodes[0].changes) == 1
    assert nodes[1].changes == [rpc_pb2.MoveLeaderRequest(targetID=7)]
    nodes[0].leader = 7
    done = ctl("move-leader", f"{OTHER:x}")
    assert done.status == 128 and f"no leader endpoint given at [{nodes[0].endpoint}]" in done.err
    nodes[0].leader = 0
    done = ctl("move-leader", f"{OTHER:x}")
    assert done.status == 1 and "the cluster has no leader" in done.err


def test_endpoint_status_of_the_cluster(ctl: Run, nodes: list[Recorded]) -> None:
    rest = f"{MEMBER:x}, 3.7.0, 3.7.0, 20 kB, 12 kB, 40%, 2.1 GB, true, false, 2, 26, 26, , , false"
    both = f"{nodes[1].endpoint}, {rest}\n{nodes[0].endpoint}, {rest}\n"
    assert out(ctl("endpoint", "status", "--cluster")).decode() == both
    assert out(ctl("endpoint", "--cluster", "status")).decode() == both
    assert out(ctl("status", "--cluster")).count(b"  role      leader\n") == 2
    assert ok(ctl("endpoint", "status")).decode() == f"{nodes[0].endpoint}, {rest}\n"
    assert ok(ctl("status", "-w", "json")).decode() == (
        f'[{{"Endpoint":"{nodes[0].endpoint}","Status":{{{header(1)},"version":"3.7.0",'
        f'"dbSize":20480,"leader":{MEMBER},"raftIndex":26,"raftTerm":2,"raftAppliedIndex":26,'
        f'"dbSizeInUse":12288,"storageVersion":"3.7.0","dbSizeQuota":2147483648}}}}]\n'
    )
    table = ok(ctl("endpoint", "status", "-w", "table")).decode().splitlines()
    assert len({len(line) for line in table}) == 1 and " PERCENTAGE NOT IN USE " in table[1]
    # The member that responded is reached at the same endpoint, even if it advertises no URL.
    del nodes[0].members[2].zmqURLs[:]
    assert out(ctl("endpoint", "status", "--cluster")).decode() == both


def test_members_without_a_native_url_are_named(ctl: Run, nodes: list[Recorded]) -> None:
    del nodes[0].members[0].zmqURLs[:]
    done = ctl("endpoint", "status", "--cluster")
    assert (done.status, done.out) == (1, b"")
    assert "Error: member b has no native URL" in done.err


def test_endpoint_health(ctl: Run, nodes: list[Recorded]) -> None:
    first, second = nodes
    output = out(ctl("endpoint", "health", "--cluster")).decode()
    line = f" is healthy: successfully committed proposal: took = {TOOK}\n"
    assert re.fullmatch(f"{second.endpoint}{line}{first.endpoint}{line}", output)
    output = ok(ctl("endpoint", "health", "-w", "json")).decode()
    assert re.fullmatch(
        rf'\[{{"endpoint":"{first.endpoint}","health":true,"took":"{TOOK}"}}\]\n', output
    )
    second.alarms = [rpc_pb2.AlarmMember(memberID=OTHER, alarm=1)]
    done = ctl("endpoint", "health", "--cluster")
    assert (done.status, done.out.count(b"is healthy")) == (1, 1)
    assert done.err == UNSTARTED + (
        f"{second.endpoint} is unhealthy: failed to commit proposal: Active Alarm(s): NOSPACE \n"
        "Error: unhealthy cluster\n"
    )
    done = ctl("endpoint", "health", "--cluster", "-w", "json")
    assert [row["health"] for row in json.loads(done.out)] == [False, True]
    done = ctl("endpoint", "health", "--endpoints", "tcp://127.0.0.1:1",
               "--command-timeout", "300ms", "-w", "json")  # fmt: skip
    assert (done.status, done.err) == (
        1,
        "Error: unhealthy cluster\nHint: is the node up? "
        "`kvnode serve` starts one; --endpoints selects another\n",
    )
    (row,) = json.loads(done.out)
    assert not row["health"] and "no response from tcp://127.0.0.1:1" in row["error"]
    first.port.refusals = [Code.PERMISSION_DENIED]
    assert ok(ctl("endpoint", "health")).startswith(first.endpoint.encode())


def test_endpoint_hashkv(ctl: Run, node: Node, nodes: list[Recorded]) -> None:
    first = nodes[0]
    ctl("put", "a", "1")  # the only write to this node
    with Client(node.endpoint) as client:
        old, new = client.hash_kv(1).hash, client.hash_kv().hash
    assert ok(ctl("endpoint", "hashkv")).decode() == f"{first.endpoint}, {new}, 2\n"
    assert ok(ctl("endpoint", "hashkv", "--rev=1")).decode() == f"{first.endpoint}, {old}, 1\n"
    assert ok(ctl("endpoint", "hashkv", "-w", "json")).decode() == (
        f'[{{"Endpoint":"{first.endpoint}","HashKV":{{{header(2)},"hash":{new},'
        f'"compact_revision":-1,"hash_revision":2}}}}]\n'
    )
    done = ctl("endpoint", "hashkv", "--rev", "9")
    text = "etcdserver: mvcc: required revision is a future revision"
    assert (done.status, done.out) == (1, b"")
    assert done.err.startswith(f"Failed to get the hash of endpoint {first.endpoint} ({text})\n")
    assert done.err.endswith(f"Error: {text}\n")


@pytest.mark.parametrize(
    ("arguments", "status", "error"),
    [
        ("member add", 128, "member name not provided"),
        ("member add d", 128, "member peer urls not provided"),
        ("member add d e", 128, "too many arguments"),
        ("member add d http://x:1", 128, "too many arguments, did you mean --peer-urls=http://x:1"),
        ("member remove", 128, "member ID is not provided"),
        ("member update", 128, "member ID is not provided"),
        ("member update 7", 128, "member peer urls not provided"),
        ("member promote", 128, "member ID is not provided"),
        ("member promote zz", 128, 'bad member ID arg ("zz"), expecting ID in Hex'),
        ("member remove -- -7", 128, 'bad member ID arg ("-7"), expecting ID in Hex'),
        ("member remove 1_0", 128, "bad member ID arg"),
        ("member remove 10000000000000000", 128, "bad member ID arg"),
        ("member list --consistency=x", 4, 'unknown consistency flag "x"'),
        ("member list -w xx", 4, "unsupported output format"),
        ("member remove 7 -w table", 4, "table not supported as output format"),
        ("move-leader", 128, "move-leader command needs 1 argument"),
        ("move-leader zz", 128, 'bad member ID arg ("zz")'),
        ("move-leader 7 -w table", 4, "table not supported as output format"),
        ("endpoint status -w protobuf", 4, "protobuf not supported as output format"),
        ("put a b -w table", 4, "table not supported as output format"),
        ("endpoint hashkv --rev x", 1, 'invalid argument "x" for "--rev" flag'),
    ],
)
def test_failures(ctl: Run, nodes: list[Recorded], arguments: str, status: int, error: str) -> None:
    done = ctl(*arguments.split())
    assert (done.status, done.out) == (status, b"")
    assert done.err.startswith(f"Error: {error}")
    assert not nodes[0].port.sent(Opcode.REQUESTS)


def test_a_refusal_prints_the_nodes_error_text(ctl: Run, nodes: list[Recorded]) -> None:
    nodes[0].port.refusals = [Code.TOO_MANY_REQUESTS]
    done = ctl("member", "promote", "7")
    assert (done.status, done.err) == (1, "Error: etcdserver: too many requests: told to\n")


def test_the_member_list_of_an_unreachable_cluster(ctl: Run) -> None:
    done = ctl("endpoint", "health", "--cluster", "--endpoints", "tcp://127.0.0.1:1",
               "--command-timeout", "200ms")  # fmt: skip
    assert done.status == 1
    assert "failed to fetch endpoints from etcd cluster member list: no response from" in done.err


def test_a_table_without_rows() -> None:
    assert draw(("a", "bc"), []) == "┌───┬────┐\n│ A │ BC │\n├───┼────┤\n└───┴────┘"
