"""The arithmetic and the client of `make bench-instructions`. No test runs valgrind."""

import socket
from collections import Counter

import pytest
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection

from bench.instructions.clients import GrpcConnection
from bench.instructions.counts import Counts, is_regression

PROFILE = """\
events: Ir sysCount sysTime
ob=/kvnode/log.cpython-311-x86_64-linux-gnu.so
fn=__pyx_pw_6kvnode_4raft_3log_3Log_17append'2
0 100
cob=/libc.so.6
cfn=write
calls=2 26
* 30 2 9
+3 5
ob=/libc.so.6
fn=write
26 30 2 9
ob=/lockstep.so
fn=park
0 1000 7 9
totals: 1135 9 18
"""


def test_each_instruction_counts_once_and_those_of_the_scheduler_never() -> None:
    counts = Counts(units=1)
    counts.add_process("consensus", PROFILE, wakeups=1)
    assert counts.by_function == {"log: raft_log_Log_append": 105, "libc: write": 30}
    assert (counts.by_role, counts.system_calls) == ({"consensus": 135}, 2)


@pytest.mark.parametrize(("relay", "expected"), [(120, False), (121, True)])
def test_the_total_may_rise_by_two_percent(relay: int, expected: bool) -> None:
    before, after = (Counts(1, Counter(gateway=900, relay=count)) for count in (100, relay))
    assert is_regression(before, after) == expected


def test_the_client_pings_again_only_after_an_acknowledgement() -> None:
    def pings_after_a_call() -> int:
        client.call("KV/Put", b"")
        client.exchange()
        server.receive_data(far.recv(1 << 16))
        server.send_headers(server.highest_inbound_stream_id, [(":status", "200")])
        server.send_data(server.highest_inbound_stream_id, b"response", end_stream=True)
        far.sendall(server.data_to_send())
        client.exchange()
        assert client.in_flight == 0
        try:
            received = server.receive_data(far.recv(1 << 16))
        except BlockingIOError:
            return 0
        return sum(isinstance(event, events.PingReceived) for event in received)

    near, far = socket.socketpair(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    with near, far:
        client, server = GrpcConnection(near), H2Connection(H2Configuration(client_side=False))
        server.initiate_connection()
        assert [pings_after_a_call(), pings_after_a_call()] == [1, 1]
        delayed_acknowledgement = server.data_to_send()
        assert [pings_after_a_call(), pings_after_a_call()] == [0, 0]
        far.sendall(delayed_acknowledgement)
        assert pings_after_a_call() == 1
