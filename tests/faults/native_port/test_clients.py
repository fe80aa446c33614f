"""What well-behaved clients can rely on: waiting, heartbeats, large frames and their address."""

import time
from contextlib import closing
from pathlib import Path

import pytest
import zmq

from kvnode import Client
from kvnode.base.codes import Code, Kind
from kvnode.base.limits import MIB
from kvnode.base.wire import protos
from kvnode.client.load import fetch_load
from kvnode.net import native
from kvnode.proto import kvnodepb_pb2 as kvnodepb
from tests.oracle.requests import Put, PutBatch, Txn
from tests.support.clients import users, zmtp
from tests.support.clients.binding import Binding, get, put, values
from tests.support.clients.zmtp import COMMAND, Raw
from tests.support.faults.stalled_log import overloaded
from tests.support.servers.curve_keys import CurveKeys
from tests.support.servers.node import Node
from tests.support.servers.node_log import REFUSED, Log
from tests.support.waiting import wait_until

SMALL_LIMIT = f"--max-all-clients-bytes={64 * MIB}"
HEARTBEAT_TIMEOUT_MS = 2500
HEARTBEATS = {
    zmq.HEARTBEAT_IVL: 50,
    zmq.HEARTBEAT_TIMEOUT: HEARTBEAT_TIMEOUT_MS,
    zmq.HEARTBEAT_TTL: HEARTBEAT_TIMEOUT_MS,
}
SILENCE_SECONDS = 1.5 * HEARTBEAT_TIMEOUT_MS / 1000
"""Long enough for a heartbeat timeout on either side."""


def is_connected(client: Binding) -> bool:
    return not client.monitor.poll(0)


@pytest.mark.slow(seconds=15)
def test_a_client_that_is_ahead_of_a_stalled_log_waits(
    tmp_path: Path, flags: list[str], options: dict[int, bytes]
) -> None:
    """The puts take 0.4 MB of the credit. If libzmq reads each alone, it keeps 8 KB for each."""
    count = 6000
    with (
        Node(tmp_path / "data", *flags, SMALL_LIMIT) as node,
        closing(Binding(node.endpoint, 0, options | {zmq.SNDHWM: 0})) as client,
    ):
        client.hello()
        with overloaded(node, options):
            for number in range(count):
                assert is_connected(client), f"disconnected after {number} requests"
                client.request((number, Kind.PUT, 0, put(b"small", b"v")))
                time.sleep(0.0002)  # so that each travels alone
        assert {client.answer(number).code for number in range(count)} == {Code.OK}


@pytest.mark.slow(seconds=15)
def test_heartbeats_keep_an_idle_and_a_waiting_client_connected(
    tmp_path: Path, flags: list[str], options: dict[int, bytes]
) -> None:
    """The PINGs of the waiting client are stuck behind its requests."""
    count = 4000
    options = options | HEARTBEATS | {zmq.SNDHWM: 0}
    with (
        Node(tmp_path / "data", *flags, SMALL_LIMIT) as node,
        closing(Binding(node.endpoint, 0, options)) as idle,
        closing(Binding(node.endpoint, 0, options)) as waiting,
    ):
        idle.hello()
        waiting.hello()
        with overloaded(node, options):
            for number in range(count):
                waiting.request((number, Kind.PUT, 0, put(b"small", bytes(1000))))
            assert not waiting.monitor.poll(1000 * SILENCE_SECONDS)
        assert {waiting.answer(number).code for number in range(count)} == {Code.OK}
        assert idle.ask(Kind.PUT, put(b"k", b"v")).code == Code.OK


def test_a_ping_is_answered_with_its_context(
    tmp_path: Path, keys: CurveKeys | None, flags: list[str]
) -> None:
    with Node(tmp_path / "data", *flags) as node, Raw(node.zmq_port, True, 60, keys=keys) as client:
        for has_said_hello in (False, True):
            if has_said_hello:
                client.hello()
            for size in range(17):
                context = bytes(range(size))
                client.message(zmtp.PING + context, COMMAND)
                assert client.read_any_frame() == (COMMAND, zmtp.PONG + context)


def test_a_large_message_may_be_one_frame(
    tmp_path: Path, flags: list[str], options: dict[int, bytes]
) -> None:
    puts = tuple(Put(b"%d" % number, bytes([number]) * MIB) for number in range(12))
    with (
        Node(tmp_path / "data", *flags) as node,
        closing(Binding(node.endpoint, options=options)) as client,
    ):
        client.hello()
        assert client.ask(Kind.PUT_BATCH, PutBatch(puts).encode()).code == Code.OK
        assert values(client.ask(Kind.RANGE, get(b"11"))) == [puts[11].value]


def test_each_client_has_its_own_address(
    tmp_path: Path, keys: CurveKeys | None, flags: list[str]
) -> None:
    """The author, `kvnode top` and the log name it, also if descriptors are reused at once."""
    addresses = [f"127.0.0.{number}" for number in range(2, 22)]
    node = Node(tmp_path / "data", *flags)
    log = Log(node)
    with node, Client(f"http://{node.address}", 60) as operator:
        for address in addresses:
            with Raw(node.zmq_port, timeout=60, keys=keys, source=address) as hasty:
                hasty.hello()
                hasty.request(Kind.PUT, put(address.encode(), b""))  # it may be lost
        with Raw(node.zmq_port, timeout=60, keys=keys, source="127.0.0.99") as client:
            client.hello()
            client.request(Kind.PUT, put(b"127.0.0.99", b""))
            assert client.response()[0] == Code.OK
            client.request(Kind.TXN, Txn((), (Put(b"many", b""),) * 200).encode())
            assert client.response()[0] == Code.TOO_MANY_OPS
            assert log.wait(REFUSED, code="TOO_MANY_OPS")["remote"].startswith("127.0.0.99:")
            rows = {row.address: row for row in fetch_load(operator).clients}
            assert rows["127.0.0.99"].connections == 1
        written = operator.range(b"127.", b"128", stamps=True).kvs
        assert [kv.stamp.author.encode() for kv in written] == [kv.key for kv in written] != []


def test_a_rate_limit_applies_to_the_clients_address(
    tmp_path: Path, keys: CurveKeys | None, flags: list[str]
) -> None:
    with (
        Node(tmp_path / "data", *flags) as node,
        Client(f"http://{node.address}", 60) as operator,
        Raw(node.zmq_port, timeout=60, keys=keys, source="127.0.0.2") as limited,
        Raw(node.zmq_port, timeout=60, keys=keys, source="127.0.0.3") as other,
    ):
        limit = protos.LimitRequest.encode(address="127.0.0.2", rate=1, duration_ms=600_000)
        operator.call(Kind.LOAD_LIMIT, limit)
        for client in (limited, other):
            client.hello()
            client.request(Kind.PUT, put(b"large", bytes(1_500_000)))  # this takes 90 s of the rate
            assert client.response()[0] == Code.OK
            client.request(Kind.RANGE, get(b"k"))
        assert other.response()[0] == Code.OK
        wait_until(lambda: fetch_load(operator).limits[0].waiting == 1, "a waiting request")


def test_a_login_has_the_clients_address(
    tmp_path: Path, keys: CurveKeys | None, flags: list[str]
) -> None:
    """The queue of logins ranks a guess by the address that the log shows for it."""
    addresses = ["127.0.0.2", "127.0.0.3"]
    hello = kvnodepb.Hello(version_min=1, version_max=1, user="root", password="wrong")
    node = Node(tmp_path / "data", *flags, *users.FLAGS)
    log = Log(node)
    with node:
        users.Server(node.port).start_auth()
        for address in addresses:
            with Raw(node.zmq_port, timeout=60, keys=keys, source=address) as client:
                client.message(
                    native.encode_message(native.Opcode.HELLO, hello.SerializeToString())
                )
                assert native.decode_error(client.read_frame())[0] == Code.AUTH_FAILED

        def logged() -> set[str]:
            lines = log.lines(REFUSED, method=Kind.AUTHENTICATE.request.rpc)
            return {line["remote"].partition(":")[0] for line in lines}

        wait_until(lambda: logged() == set(addresses), "a line for each address")


def test_the_log_names_the_address_of_a_refused_key(tmp_path: Path) -> None:
    keys = CurveKeys(tmp_path)
    node = Node(tmp_path / "data", *keys.flags)
    log = Log(node)
    with node, Raw(node.zmq_port, False, 60, keys=keys.unknown(), source="127.0.0.2") as client:
        assert client.handshake().startswith(b"\x05ERROR")
        line = log.wait("a client was refused: its key is not in --zmq-allowed-keys-file")
        assert line["remote-addr"].removeprefix("::ffff:").partition(":")[0] == "127.0.0.2"
