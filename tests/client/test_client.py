"""Tests the client against a fake node that speaks the real protocol and can inject faults."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Iterator
from unittest import mock

import pytest
import zmq

from kvnode.base.codes import Code, Kind
from kvnode.base.errors import CallerError, RequestError, UnavailableError, UncertainError
from kvnode.client import messages, native_link
from kvnode.client.client import Client
from kvnode.client.conditions import delete, get, put, value, version
from kvnode.client.endpoints import parse_endpoints
from kvnode.proto import kvnodepb_pb2, rpc_pb2
from tests.support import native_server
from tests.support.native_server import CLUSTER, FakeNode, Store
from tests.support.outcomes import Outcome, outcome_of


@pytest.fixture
def node() -> Iterator[FakeNode]:
    with FakeNode() as node:
        yield node


@pytest.fixture
def client(node: FakeNode) -> Iterator[Client]:
    with Client(node.endpoint) as client:
        yield client


@pytest.fixture(autouse=True)
def quick_attempts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(native_server, "HEARTBEAT_MS", 75)


def put_body(key: bytes, value: bytes = b"v") -> bytes:
    return messages.put_request(key, value)


def session_of(client: Client) -> int:
    """Returns the client's session number, or 0 if it has no session."""
    return client._async._own_link._session.number     # type: ignore[attr-defined]


def executed_once(node: FakeNode) -> bool:
    return all(n == 1 for (_, sequence), n in node.store.executed.items() if sequence)


# --- typed calls ----------------------------------------------------------------------------------


def test_put_get_delete(client: Client) -> None:
    first = client.put("a", "1")
    assert first.header.cluster_id == CLUSTER
    assert client.put(b"a", b"2", prev_kv=True).prev_kv.value == b"1"
    kv = client.get("a")
    assert (kv.value, kv.version, kv.create_revision) == (b"2", 2, first.header.revision)
    assert client.get("missing") is None
    assert client.delete("a", prev_kv=True).prev_kvs[0].value == b"2"
    assert client.delete("a").deleted == 0


def test_range_options(client: Client) -> None:
    client.put_batch([(f"k{i}", f"{9 - i}") for i in range(5)])
    response = client.range("k", prefix=True, limit=2, sort_order="DESCEND", sort_target="VALUE")
    assert ([kv.key for kv in response.kvs], response.more, response.count) == (
        [b"k0", b"k1"], True, 5)  # fmt: skip
    assert client.range("", prefix=True, count_only=True).count == 5
    assert len(client.range("k3", b"\0", keys_only=True).kvs) == 2


def test_txn_and_batches(client: Client) -> None:
    client.put("k", "1")
    response = client.txn(
        value("k") == "1", version("n") == 0, then=[put("k", "2"), get("k")],
        otherwise=[delete("k")])
    assert response.succeeded
    assert response.responses[1].kvs[0].value == b"2"
    one = client.put_batch([("x", "1"), ("y", "2")], one_revision=True)
    assert (one.applied, one.first_revision) == (2, one.last_revision)
    refused = client.put_batch([("x", "1"), ("", "2"), ("z", "3")])
    assert [(r.index, r.code) for r in refused.refused] == [(1, Code.EMPTY_KEY)]
    txn = messages.txn_request(success=[messages.op_put(put_body(b"t"))])
    assert client.txn_batch([txn, txn]).applied == 2


def test_status_compact_defragment(client: Client) -> None:
    client.put("k", "1")
    assert client.status().version == "3.7.0"
    assert client.compact(2, physical=True).header.revision == 2
    assert client.defragment().header.revision == 2
    with pytest.raises(RequestError) as refused:
        client.compact(99)
    assert refused.value.code is Code.FUTURE_REV


def test_refusal_has_code_and_text(client: Client) -> None:
    with pytest.raises(RequestError, match="key is not provided") as refused:
        client.put("", "x")
    assert refused.value.code is Code.EMPTY_KEY


def test_bodies_equal_protobuf() -> None:
    put = rpc_pb2.PutRequest(key=b"k", value=b"v", lease=-5, prev_kv=True, ignore_lease=True)
    assert messages.put_request(
        "k", "v", lease=-5, prev_kv=True, ignore_lease=True
    ) == put.SerializeToString()  # fmt: skip
    ranged = rpc_pb2.RangeRequest(
        key=b"a", range_end=b"b", limit=3, revision=1 << 40, sort_order=2, sort_target=3,
        serializable=True, keys_only=True, count_only=True, min_mod_revision=1,
        max_mod_revision=2, min_create_revision=3, max_create_revision=4)  # fmt: skip
    assert messages.range_request(
        "a", "b", limit=3, revision=1 << 40, sort_order="DESCEND", sort_target="MODIFY",
        serializable=True, keys_only=True, count_only=True, min_mod_revision=1,
        max_mod_revision=2, min_create_revision=3, max_create_revision=4,
    ) == ranged.SerializeToString()  # fmt: skip
    compare = rpc_pb2.Compare(result=3, target=3, key=b"k", value=b"", range_end=b"z")
    raw = messages.compare("k", "value", "!=", b"", range_end="z")
    assert rpc_pb2.Compare.FromString(raw) == compare
    nested = messages.txn_request(
        [messages.compare("k", "lease", "<", 0)],
        [messages.op_txn(messages.txn_request()), messages.op_range(messages.range_request(""))],
    )
    txn = rpc_pb2.TxnRequest.FromString(nested)
    assert txn.compare[0].WhichOneof("target_union") == "lease"
    assert [op.WhichOneof("request") for op in txn.success] == ["request_txn", "request_range"]
    batch = messages.batch([put_body(b"k" * 200), put_body(b"b")])
    assert [p.key for p in kvnodepb_pb2.PutBatch.FromString(batch).puts] == [b"k" * 200, b"b"]


@pytest.mark.parametrize(
    ("prefix", "end"), [(b"a", b"b"), (b"a\xff", b"b"), (b"\xff\xff", b"\0"), (b"a\xfe", b"a\xff")]
)
def test_prefix_end(prefix: bytes, end: bytes) -> None:
    assert messages.prefix_end(prefix) == end


# --- pipelining, window, credit -------------------------------------------------------------------


def test_requests_submitted_together_share_a_message(node: FakeNode, client: Client) -> None:
    client.status()
    node.messages.clear()
    pending = [client.submit(Kind.PUT, put_body(b"k%d" % i)) for i in range(50)]
    client.drain()
    assert node.messages == [50]
    assert {outcome_of(p) for p in pending} == {Outcome.EXECUTED}
    revisions = [rpc_pb2.PutResponse.FromString(p.result()).header.revision for p in pending]
    assert revisions == sorted(set(revisions))


def test_window_is_respected(node: FakeNode, client: Client) -> None:
    for i in range(500):  # the node's window is 64; it records violations
        client.submit(Kind.PUT, put_body(b"k%d" % i))
    client.drain()
    assert len(node.store.keys) == 500
    assert max(node.messages) <= 64


def test_credit_is_respected() -> None:
    with FakeNode(credit_bytes=4000, window=4096) as node, Client(node.endpoint) as client:
        for i in range(300):
            client.submit(Kind.PUT, put_body(b"k%d" % i, b"x" * 500))
        client.drain()
        assert len(node.store.keys) == 300
        assert 3000 < node.inflight_max <= 4000
        with pytest.raises(RequestError) as refused:
            client.put("big", b"x" * 5000)
        assert refused.value.code is Code.REQUEST_TOO_LARGE


def test_responses_may_arrive_in_any_order(node: FakeNode, client: Client) -> None:
    client.status()
    node.hold.clear()
    pending = [client.submit(Kind.PUT, put_body(b"k%d" % i)) for i in range(10)]
    client.poll()
    assert not any(p.done() for p in pending)
    node.hold.set()
    client.wait(pending[3])
    client.drain()
    assert {outcome_of(p) for p in pending} == {Outcome.EXECUTED}


def test_reads_use_no_sequence_number(node: FakeNode, client: Client) -> None:
    client.submit(Kind.RANGE, messages.range_request("k"))
    client.submit(Kind.PUT, put_body(b"k"))
    client.drain()
    assert {sequence for _, sequence in node.store.executed} == {0, 1}


# --- exactly once ---------------------------------------------------------------------------------


def test_a_lost_response_is_resent_without_executing_again(node: FakeNode, client: Client) -> None:
    client.put("k", "0")
    node.drop_answers = 2
    pending = client.submit(Kind.PUT, put_body(b"k"))
    client.wait(pending)
    assert outcome_of(pending) is Outcome.EXECUTED
    assert node.store.keys[b"k"].version == 2
    assert executed_once(node)
    assert {h.session for h in node.hellos[1:]} == {session_of(client)}


def test_pipeline_survives_lost_responses(node: FakeNode, client: Client) -> None:
    client.status()
    pending = []
    for i in range(400):
        pending.append(client.submit(Kind.PUT, put_body(b"k%d" % (i % 7))))
        if i % 100 == 50:
            client.poll()
            node.drop_answers += 1
    client.drain()
    assert {outcome_of(p) for p in pending} == {Outcome.EXECUTED}
    assert executed_once(node)
    assert sum(kv.version for kv in node.store.keys.values()) == 400


def test_without_a_session_a_repeated_write_executes_twice(node: FakeNode) -> None:
    """Checks that the version counter, which the tests above rely on, detects duplicates."""
    with Client(node.endpoint, session=False) as client:
        client.put("k", "1")
        client.put("k", "1")
    assert node.store.keys[b"k"].version == 2


def test_write_without_session_is_sent_once(node: FakeNode) -> None:
    with Client(node.endpoint, timeout=0.4, session=False) as client:
        client.status()
        node.drop_answers = 1
        pending = client.submit(Kind.PUT, put_body(b"k"))
        with pytest.raises(UncertainError, match="may have been executed"):
            client.wait(pending)
        assert outcome_of(pending) is Outcome.UNKNOWN
        assert node.store.keys[b"k"].version == 1
        node.drop_answers = 1
        assert client.get("k").value == b"v"  # a read is simply repeated


def test_a_timeout_opens_no_session_if_sessions_are_off(node: FakeNode) -> None:
    with Client(node.endpoint, timeout=2, session=False) as client:
        client.submit(Kind.STATUS, b"", timeout=0)      # expires while the put is still queued
        client.wait(client.submit(Kind.PUT, put_body(b"k")))
    assert len(node.hellos) == 1


def test_waiting_after_a_backoff_uses_no_cpu(node: FakeNode, client: Client) -> None:
    node.refuse_next = [Code.NO_LEADER]
    client.get("k")
    node.mute = True
    link = native_link.NativeLink
    with (mock.patch.object(link, "_on_timer", autospec=True, side_effect=link._on_timer) as timer,
          pytest.raises(UnavailableError)):
        client.put("k", timeout=0.9)
    assert timer.call_count < 20


def test_a_refused_login_leaves_a_sent_write_uncertain(node: FakeNode, client: Client) -> None:
    client.put("k")
    node.drop_answers, node.hello_error = 1, (Code.AUTH_FAILED, "the password has changed")
    with pytest.raises(UncertainError):
        client.put("k")
    assert node.store.keys[b"k"].version == 2


def test_deadline_leaves_the_outcome_unknown(node: FakeNode, client: Client) -> None:
    client.put("k")
    node.mute = True
    with pytest.raises(UncertainError, match="may have been executed"):
        client.put("k", timeout=0.3)
    with pytest.raises(UnavailableError, match="nothing was changed"):
        client.get("k", timeout=0.05)
    node.mute = False
    client.put("later", "works")


@pytest.mark.parametrize("code", [Code.UNAVAILABLE, Code.NO_LEADER, Code.TIMEOUT])
def test_transient_errors_are_retried(node: FakeNode, client: Client, code: Code) -> None:
    node.refuse_next = [code, code]
    pending = client.submit(Kind.PUT, put_body(b"k"))
    client.wait(pending)
    assert outcome_of(pending) is Outcome.EXECUTED
    assert executed_once(node)


def test_ended_session_is_replaced_when_nothing_was_executed(
    node: FakeNode, client: Client
) -> None:
    client.put("k", "1")
    old = session_of(client)
    node.refuse_next = [Code.OUTCOME_UNKNOWN]
    pending = client.submit(Kind.PUT, put_body(b"k"))
    client.wait(pending)
    assert outcome_of(pending) is Outcome.EXECUTED
    assert session_of(client) not in (0, old)
    assert node.store.keys[b"k"].version == 2


def test_ended_session_after_a_lost_response_leaves_the_outcome_unknown(
    node: FakeNode, client: Client
) -> None:
    client.put("k", "1")
    node.drop_answers = 1
    pending = client.submit(Kind.PUT, put_body(b"k"))
    client.poll()
    while node.drop_answers:
        client.poll(0.01)
    node.refuse_next = [Code.OUTCOME_UNKNOWN]
    with pytest.raises(UncertainError):
        client.wait(pending)
    client.put("k", "3")
    assert node.store.keys[b"k"].version == 3


def test_the_applied_code_is_reported(node: FakeNode, client: Client) -> None:
    node.refuse_next = [Code.APPLIED]       # with a body that is not a response
    pending = client.submit(Kind.PUT, put_body(b"k"))
    assert "was executed" in str(pending.exception())
    assert outcome_of(pending) is Outcome.APPLIED


# --- connections ----------------------------------------------------------------------------------


def test_failover_keeps_the_session() -> None:
    store = Store()
    with FakeNode(store) as first, FakeNode(store) as second:
        with Client([first.endpoint, second.endpoint]) as client:
            client.put("k", "1")
            session = session_of(client)
            first.mute = True
            pending = client.submit(Kind.PUT, put_body(b"k"))
            client.wait(pending)
            assert outcome_of(pending) is Outcome.EXECUTED
            assert session_of(client) == session == second.hellos[0].session
        assert store.keys[b"k"].version == 2


def test_a_session_is_opened_with_the_first_write(node: FakeNode) -> None:
    with Client(node.endpoint) as client:
        assert client.get("k") is None and session_of(client) == 0
        client.get("k", serializable=True)
        assert [hello.want_session for hello in node.hellos] == [False]
        # A pending read continues on the connection that has the session.
        node.hold.clear()
        read = client.submit(Kind.RANGE, messages.range_request("k"))
        client.poll()
        write = client.submit(Kind.PUT, put_body(b"k"))
        node.hold.set()
        client.drain()
        assert outcome_of(read) is outcome_of(write) is Outcome.EXECUTED
        assert session_of(client)
        assert [hello.want_session for hello in node.hellos] == [False, True]
    assert executed_once(node)


def test_reads_work_when_no_session_can_be_opened(node: FakeNode) -> None:
    node.no_sessions = True
    with Client(node.endpoint) as client:
        for _ in range(2):
            assert client.get("k", serializable=True) is None
            with pytest.raises(UnavailableError, match="nothing was changed"):
                client.put("k", "1", timeout=0.1)
        node.no_sessions = False
        client.put("k", "1")
        assert session_of(client) and executed_once(node)


def test_many_writes_wait_for_the_session(node: FakeNode) -> None:
    with Client(node.endpoint) as client:
        client.get("k")
        many = [client.submit(Kind.PUT, put_body(b"k", b"x" * 50_000)) for _ in range(20)]
        client.drain()
        assert {outcome_of(one) for one in many} == {Outcome.EXECUTED}
        session = session_of(client)
    assert node.store.executed == {(0, 0): 1} | {(session, n): 1 for n in range(1, 21)}


@pytest.mark.parametrize(
    "code", [Code.NO_LEADER, Code.UNAVAILABLE, Code.TIMEOUT, Code.STOPPED, Code.QUARANTINED]
)
def test_a_refused_request_is_retried_on_another_member(code: Code) -> None:
    store = Store()
    with FakeNode(store) as first, FakeNode(store) as second:
        first.refuse_next = [code] * 50
        with Client([first.endpoint, second.endpoint]) as client:
            client.put("k", "1")
            assert client.get("k").value == b"1"
            assert client.endpoint == second.endpoint and len(first.refuse_next) == 49
        assert store.keys[b"k"].version == 1 and executed_once(first)


@pytest.mark.parametrize("code", [Code.NOT_FOR_LEARNER, Code.CORRUPT])
def test_the_client_fails_over_from_a_learner_or_a_corrupt_member(code: Code) -> None:
    store = Store()
    with FakeNode(store) as first, FakeNode(store) as second:
        first.refuse_next = [code] * 50
        with Client([first.endpoint, second.endpoint]) as client:
            client.put("k", "1")
            assert client.get("k").value == b"1"
        # If every member returns the error, the caller gets it.
        second.refuse_next = [code] * 50
        with Client([first.endpoint, second.endpoint]) as client:
            for call in (client.get, client.put):
                with pytest.raises(RequestError) as refused:
                    call("k")
                assert refused.value.code is code
    with FakeNode(store) as alone, Client(alone.endpoint) as client:
        alone.refuse_next = [code]
        with pytest.raises(RequestError):
            client.get("k")
    assert store.keys[b"k"].version == 1


@pytest.mark.parametrize("code", [
    Code.NOT_FOR_LEARNER, Code.CORRUPT, Code.NO_SPACE, Code.PERMISSION_DENIED, Code.USER_EMPTY])
def test_a_retry_refused_before_deduplication_leaves_the_outcome_unknown(code: Code) -> None:
    with FakeNode() as node, Client(node.endpoint) as client:
        client.put("k", "1")
        node.drop_answers = 1
        pending = client.submit(Kind.PUT, put_body(b"k"))
        client.poll()
        while node.drop_answers:
            client.poll(0.01)
        node.refuse_next = [code]
        with pytest.raises(UncertainError):
            client.wait(pending)
        assert node.store.keys[b"k"].version == 2


def test_a_member_that_is_down_does_not_count_as_a_refusal() -> None:
    with FakeNode() as learner, FakeNode() as late:
        learner.refuse_next = [Code.NOT_FOR_LEARNER] * 500
        late.mute = True
        with Client([late.endpoint, learner.endpoint], timeout=10) as client:
            pending = client.submit(Kind.RANGE, messages.range_request("k"))
            while len(learner.refuse_next) > 497:
                client.poll(0.05)
            late.mute = False
            client.wait(pending)
            assert outcome_of(pending) is Outcome.EXECUTED


def test_the_client_backs_off_when_all_members_refuse() -> None:
    with FakeNode() as first, FakeNode() as second:
        first.refuse_next = [Code.NO_LEADER] * 500
        second.refuse_next = [Code.NO_LEADER] * 500
        fails = pytest.raises(UnavailableError, match=r"nothing was changed.*etcdserver: no leader")
        with Client([first.endpoint, second.endpoint], timeout=2) as client, fails:
            client.get("k")
        left = len(first.refuse_next) + len(second.refuse_next)
        # The client pauses 20, 50, 100, 200 and then 400 ms after trying both: 9 rounds in 2 s.
        assert 1000 - left <= 2 * 9


def test_a_refused_read_does_not_abort_a_write_without_a_session() -> None:
    with (
        FakeNode() as first,
        FakeNode() as second,
        Client([first.endpoint, second.endpoint], session=False) as client,
    ):
        client.get("k")
        first.hold_kinds = frozenset({Kind.PUT})
        first.hold.clear()
        write = client.submit(Kind.PUT, put_body(b"k"))
        client.poll()
        first.refuse_next = [Code.NO_LEADER] * 50
        read = client.submit(Kind.RANGE, messages.range_request("k"))
        until = time.monotonic() + 0.3
        while time.monotonic() < until:
            client.poll(0.05)
        # The client stays connected and backs off until the write's response arrives.
        assert not second.hellos and len(first.refuse_next) > 40
        first.refuse_next = []
        first.hold.set()
        client.drain()
        assert outcome_of(write) is outcome_of(read) is Outcome.EXECUTED


def test_a_missing_leader_is_reported(node: FakeNode) -> None:
    node.store.leader = 0
    node.drop_answers = 100
    none = pytest.raises(UnavailableError, match="this member sees no leader")
    with Client(node.endpoint, timeout=0.4) as client, none:
        client.get("k")
    node.store.leader = 7
    late = pytest.raises(UnavailableError, match="a request was not answered in time")
    with Client(node.endpoint, timeout=0.4) as client, late:
        client.get("k")


def test_first_endpoint_down() -> None:
    context = zmq.Context()
    socket = context.socket(zmq.ROUTER)
    port = socket.bind_to_random_port("tcp://127.0.0.1")
    context.destroy(linger=0)
    with FakeNode() as node, Client(f"tcp://127.0.0.1:{port},{node.endpoint}") as client:
        started = time.monotonic()
        client.put("k", "1")
        assert time.monotonic() - started < 3.0
        assert client.get("k").value == b"1"


def test_unreachable_endpoint() -> None:
    with Client("tcp://127.0.0.1:1", timeout=0.3) as client:
        started = time.monotonic()
        with pytest.raises(UnavailableError, match=r"nothing was changed.*cannot connect"):
            client.put("k", "1")
        assert time.monotonic() - started < 1.0


def test_node_comes_back_on_the_same_port() -> None:
    store = Store()
    with FakeNode(store) as first:
        endpoint = first.endpoint
        client = Client(endpoint)
        client.put("k", "1")
    context = zmq.Context()
    socket = context.socket(zmq.ROUTER)
    socket.setsockopt(zmq.LINGER, 0)
    try:
        socket.bind(endpoint)  # the new node rejects the handshake
        done = threading.Event()

        def stranger() -> None:
            from kvnode.net import native

            while not done.is_set():
                if not socket.poll(5):
                    continue
                peer, message = socket.recv_multipart()
                if native.decode_header(message).opcode == native.Opcode.HELLO:
                    socket.send_multipart(
                        [peer, native.encode_error(Code.STOPPED, "starting")]
                    )

        thread = threading.Thread(target=stranger)
        thread.start()
        with pytest.raises(UnavailableError, match="starting"):
            client.get("k", timeout=0.3)
        done.set()
        thread.join()
    finally:
        client.close()
        context.destroy(linger=0)


def test_a_refused_hello_is_reported(node: FakeNode) -> None:
    node.hello_error = (Code.PERMISSION_DENIED, "wrong token")
    with Client(node.endpoint, token="x") as client:
        with pytest.raises(RequestError, match="wrong token") as refused:
            client.put("k", "1")
        assert refused.value.code is Code.PERMISSION_DENIED
    assert node.hellos[0].token == "x"


def test_garbage_closes_only_the_connection(node: FakeNode, client: Client) -> None:
    client.status()
    node.garbage_next = True
    pending = client.submit(Kind.PUT, put_body(b"k"))
    client.wait(pending)
    assert outcome_of(pending) is Outcome.EXECUTED


def test_heartbeats_while_waiting() -> None:
    with FakeNode(heartbeat_ms=250) as node, Client(node.endpoint) as client:
        client.status()
        node.hold.clear()
        pending = client.submit(Kind.DEFRAG, b"")
        release = threading.Timer(0.6, node.hold.set)
        release.start()
        client.wait(pending)
        assert node.pings >= 1
        assert len(node.hellos) == 1


def test_the_client_disconnects_from_a_silent_node() -> None:
    with FakeNode(heartbeat_ms=40) as node, Client(node.endpoint, timeout=0.5) as client:
        client.status()
        node.mute = True
        with pytest.raises(UncertainError, match=r"no response"):
            client.defragment()
        node.mute = False
        client.status()
        assert len(node.hellos) >= 2


def test_close_ends_the_session_and_sends_goodbye(node: FakeNode) -> None:
    client = Client(node.endpoint)
    client.put("k", "1")
    session = session_of(client)
    client.close()
    client.close()
    deadline = time.monotonic() + 5
    while not node.goodbyes and time.monotonic() < deadline:
        node._thread.join(0.01)
    assert (node.goodbyes, node.closed_sessions) == ([session], [session])
    with pytest.raises(CallerError, match="closed"):
        client.put("k", "2")


def test_fork_opens_a_connection_of_its_own(node: FakeNode, client: Client) -> None:
    client.put("k", "parent")
    left = client.submit(Kind.PUT, put_body(b"other"))
    read, write = os.pipe()
    pid = os.fork()
    if pid == 0:
        try:
            client.put("child", "1")
            text = f"{session_of(client)} {outcome_of(left).name}"
            os.write(write, text.encode())
        finally:
            os._exit(0)
    os.close(write)
    assert os.waitpid(pid, 0)[1] == 0
    session, outcome = os.read(read, 100).decode().split()
    os.close(read)
    assert int(session) not in (0, session_of(client))
    assert outcome == "UNKNOWN"
    client.wait(left)
    assert outcome_of(left) is Outcome.EXECUTED
    assert client.get("child").value == b"1"


@pytest.mark.parametrize(
    "text", ["", "127.0.0.1:2382", "ipc://x", "tcp://host", "tcp://:1", "tcp://h:x", "tcp://a:1,http://b:2"]
)
def test_bad_endpoints(text: str) -> None:
    with pytest.raises(CallerError, match="tcp://"):
        Client(text)


def test_endpoints() -> None:
    assert [one.url for one in parse_endpoints("tcp://a:1, tcp://[::1]:2,")] == [
        "tcp://a:1", "tcp://[::1]:2"]


@pytest.mark.parametrize("url", ["http://al:secret@a:1", "al:secret@a", "tcp://al:secret,x@a:1"])
def test_a_password_in_an_endpoint_is_not_shown(url: str) -> None:
    with pytest.raises(CallerError, match="--user") as refused:
        parse_endpoints(url)
    assert "secret" not in str(refused.value)
