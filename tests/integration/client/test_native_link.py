"""Tests the client's native link: batching, resending and failover. A proxy injects the faults."""

import os
import time
from collections.abc import Iterator
from unittest import mock

import pytest

from kvnode.base.codes import Code, Kind
from kvnode.base.errors import CallerError, RequestError, UnavailableError, UncertainError
from kvnode.base.wire.protocol import Opcode
from kvnode.client.client import Client
from kvnode.client.concurrency.futures import EarliestTimer
from kvnode.client.links import native_link
from kvnode.client.messages import put_request, range_request
from kvnode.client.results import PutResult
from kvnode.conformance.faults import drop, drop_and_cut
from kvnode.conformance.proxy import Message
from kvnode.proto.kvnodepb_pb2 import SessionClose
from tests.support.clients.outcomes import Outcome, call_all, error_of, outcome_of, start, start_all
from tests.support.faults.proxied import Member, proxied
from tests.support.servers.node import Node
from tests.support.servers.process import free_ports
from tests.support.waiting import wait_until

SECONDS = 60
QUICK = {"heartbeat_ms": 75}
"""Makes the client notice silence soon. On a busy machine, it may then reconnect at any time."""


@pytest.fixture
def store(node: Node) -> Iterator[Client]:
    """A client that bypasses the proxy. The store starts empty."""
    with Client(node.endpoint, timeout=SECONDS) as direct:
        direct.delete("", prefix=True)
        yield direct


@pytest.fixture
def members(node: Node, store: Client) -> Iterator[list[Member]]:
    with proxied(node, 2) as both:
        yield both


@pytest.fixture
def member(members: list[Member]) -> Member:
    return members[0]


@pytest.fixture
def client(member: Member) -> Iterator[Client]:
    with connect(member) as connected:
        yield connected


def connect(*members: Member, session: bool = True) -> Client:
    return Client([member.endpoint for member in members], timeout=SECONDS, session=session)


def puts(count: int, value: bytes = b"") -> list[tuple[Kind, bytes]]:
    return [(Kind.PUT, put_request(b"k%d" % number, value)) for number in range(count)]


def session_of(client: Client) -> int:
    """Returns the client's session number, or 0 if it has no session."""
    return client._async._own_link._requests.session.number  # type: ignore[attr-defined]


def writes(store: Client) -> int:
    """Returns the number of puts that were executed."""
    return sum(kv.version for kv in store.range("", prefix=True).kvs)


def sizes(member: Member) -> list[int]:
    """Returns the number of requests in each message that has puts."""
    return [
        len(frame.requests)
        for frame in member.sent(Opcode.REQUESTS)
        if frame.requests[0].kind == Kind.PUT
    ]


# --- batching, window, credit ---------------------------------------------------------------------


def test_the_requests_of_one_turn_share_a_message(member: Member, client: Client) -> None:
    revisions = [PutResult.decode(body).revision for body in call_all(client, puts(50))]
    assert sizes(member)[0] == 50
    assert revisions == sorted(set(revisions))


def test_window_is_respected(member: Member, client: Client, store: Client) -> None:
    member.announced = {"window": 64}  # the referee checks it
    call_all(client, puts(300))
    assert writes(store) == 300
    assert max(sizes(member)) == 64


def test_credit_is_respected(member: Member, client: Client, store: Client) -> None:
    member.announced = {"credit_bytes": 4000}  # the referee checks it
    call_all(client, puts(100, b"x" * 500))
    assert writes(store) == 100
    assert max(sizes(member)) == 7
    with pytest.raises(RequestError) as refused:
        client.put("big", b"x" * 5000)
    assert refused.value.code is Code.REQUEST_TOO_LARGE


def test_responses_may_arrive_in_any_order(member: Member, client: Client, store: Client) -> None:
    member.held_kinds = {Kind.PUT}
    pending = start_all(client, puts(10))
    wait_until(lambda: len(member.held) >= 10, "the responses")
    assert not any(future.done() for future in pending)
    member.release()
    revisions = [PutResult.decode(future.result()).revision for future in pending]
    assert revisions == [kv.mod_revision for kv in store.range("k", prefix=True).kvs]


def test_reads_use_no_sequence_number(member: Member, client: Client) -> None:
    call_all(client, [(Kind.RANGE, range_request("k")), *puts(1)])
    sent = {(request.kind, request.sequence) for request in member.requests(Kind.RANGE, Kind.PUT)}
    assert sent == {(Kind.RANGE, 0), (Kind.PUT, 1)}


# --- exactly once ---------------------------------------------------------------------------------


def test_a_lost_response_is_resent_without_executing_again(
    member: Member, client: Client, store: Client
) -> None:
    member.announced = QUICK
    client.put("k", "0")
    member.losses = [drop, drop]
    client.put("k", "1")
    assert writes(store) == 2 and not member.losses
    assert {hello.session for hello in member.hellos()} - {0} == {session_of(client)}


def test_many_open_writes_survive_lost_responses(
    member: Member, client: Client, store: Client
) -> None:
    member.announced = {"window": 64}
    member.losses = [drop_and_cut, lambda _: None] * 3
    call_all(client, [(Kind.PUT, put_request(b"k%d" % (n % 7), b"%d" % n)) for n in range(400)])
    assert writes(store) == 400 and not member.losses


def test_without_a_session_a_repeated_write_executes_twice(node: Node, store: Client) -> None:
    """Checks that `writes`, which the tests above rely on, detects duplicates."""
    with Client(node.endpoint, timeout=SECONDS, session=False) as client:
        client.put("k", "1")
        client.put("k", "1")
    assert writes(store) == 2


def test_write_without_session_is_sent_once(member: Member, store: Client) -> None:
    with connect(member, session=False) as client:
        member.losses = [drop_and_cut]
        with pytest.raises(UncertainError, match="may have been executed"):
            client.put("k", "v")
        member.losses = [drop_and_cut]
        assert client.get("k").value == b"v"  # a read is simply repeated
    assert writes(store) == len(member.requests(Kind.PUT)) == 1


def test_a_timeout_opens_no_session_if_sessions_are_off(member: Member) -> None:
    member.hello_error = (Code.STOPPED, b"starting")
    with connect(member, session=False) as client:
        write = start(client, *puts(1)[0])
        with pytest.raises(UnavailableError):
            client.status(timeout=0)  # expires while the put is still queued
        member.hello_error = None
        write.result()
    assert not any(hello.want_session for hello in member.hellos())


def test_waiting_after_a_backoff_uses_no_cpu(member: Member, client: Client) -> None:
    member.refusals = [Code.NO_LEADER]
    client.get("k")
    member.mute = True
    with (
        mock.patch.object(
            EarliestTimer, "_fire", autospec=True, side_effect=EarliestTimer._fire
        ) as timer,
        pytest.raises(UnavailableError),
    ):
        client.put("k", timeout=0.9)
    assert timer.call_count < 20


def test_a_refused_login_leaves_a_sent_write_uncertain(
    member: Member, client: Client, store: Client
) -> None:
    client.put("k", "1")
    member.losses = [drop_and_cut]
    member.hello_error = (Code.AUTH_FAILED, b"the password has changed")
    with pytest.raises(UncertainError):
        client.put("k", "2")
    assert writes(store) == 2


def test_a_watch_that_gets_events_resumes_without_a_pause(
    member: Member, client: Client, store: Client
) -> None:
    with mock.patch("kvnode.client.reads.watch.BACKOFF") as backoff, client.watch("k") as watch:
        backoff.pause.return_value = 0
        for value in b"1", b"2", b"3":
            member.losses.append(drop_and_cut)
            store.put("k", value)
            assert next(watch).kv.value == value
    backoff.pause.assert_not_called()


def test_deadline_leaves_the_outcome_unknown(member: Member, client: Client) -> None:
    client.put("k", "1")
    member.mute = True
    with pytest.raises(UncertainError, match="may have been executed"):
        client.put("k", "2", timeout=0.3)
    with pytest.raises(UnavailableError, match="nothing was changed"):
        client.get("k", timeout=0.05)
    wait_until(lambda: member.requests(Kind.RANGE), "the read")
    member.proxy.writes[put_request("k", "2")].answered = True  # the client has given it up
    member.mute = False
    client.put("later", "works")


@pytest.mark.parametrize("code", [Code.UNAVAILABLE, Code.NO_LEADER, Code.TIMEOUT])
def test_transient_errors_are_retried(
    member: Member, client: Client, store: Client, code: Code
) -> None:
    member.refusals = [code, code]
    client.put("k")
    assert writes(store) == 1 and not member.refusals


def test_ended_session_is_replaced_when_nothing_was_executed(
    member: Member, client: Client, store: Client
) -> None:
    client.put("k", "1")
    old = session_of(client)
    store.call(Kind.SESSION_CLOSE, SessionClose(session=old).SerializeToString())
    client.put("k", "2")
    assert session_of(client) not in (0, old)
    assert writes(store) == 2


@pytest.mark.parametrize(
    "codes",
    [
        [Code.OUTCOME_UNKNOWN],
        [Code.NOT_FOR_LEARNER],
        [Code.CORRUPT],
        [Code.NO_SPACE],
        [Code.PERMISSION_DENIED],
        [Code.USER_EMPTY],
        [Code.NO_LEADER, Code.OUTCOME_UNKNOWN],
    ],
)
def test_refused_retries_do_not_clear_the_doubt_about_an_earlier_attempt(
    member: Member, client: Client, store: Client, codes: list[Code]
) -> None:
    """Without that doubt, the client would execute the write again in a new session."""

    def lose_and_refuse_the_retries(message: Message) -> None:
        member.refusals = list(codes)
        drop_and_cut(message)

    member.losses = [lose_and_refuse_the_retries]
    with pytest.raises(UncertainError):
        client.put("k", "1")
    assert writes(store) == 1 and not member.refusals
    client.put("k", "2")
    assert writes(store) == 2


def test_a_write_that_is_given_up_between_two_attempts_stays_in_doubt(
    member: Member, client: Client, store: Client
) -> None:
    client.put("k", "1")
    hellos = len(member.hellos())
    member.losses, member.hello_error = [drop_and_cut], (Code.STOPPED, b"stopping")
    pending = start(client, *puts(1)[0])
    wait_until(lambda: len(member.hellos()) > hellos, "the next connection")
    client.close()
    assert outcome_of(pending) is Outcome.UNKNOWN and writes(store) == 2


def test_the_applied_code_is_reported(member: Member, client: Client) -> None:
    member.refusals = [Code.APPLIED]  # with a body that is not a response
    pending = start(client, *puts(1)[0])
    assert "was executed" in str(error_of(pending))
    assert outcome_of(pending) is Outcome.APPLIED


# --- connections ----------------------------------------------------------------------------------


def test_failover_keeps_the_session(members: list[Member], store: Client) -> None:
    first, second = members
    first.announced = QUICK
    with connect(first, second) as client:
        client.put("k", "1")
        session = session_of(client)
        first.mute = True
        client.put("k", "2")
        assert session_of(client) == session == second.hellos()[0].session
    assert writes(store) == 2


def test_a_session_is_opened_with_the_first_write(
    member: Member, client: Client, store: Client
) -> None:
    assert client.get("k") is None and session_of(client) == 0
    client.get("k", serializable=True)
    assert not any(hello.want_session for hello in member.hellos())
    # A pending read continues on the connection that has the session.
    member.held_kinds = {Kind.RANGE}
    read = start(client, Kind.RANGE, range_request("k"))
    wait_until(lambda: member.held, "the response")
    client.put("k")
    member.release()
    read.result()
    assert session_of(client) and member.hellos()[-1].want_session
    assert writes(store) == 1


def test_reads_work_when_no_session_can_be_opened(
    member: Member, client: Client, store: Client
) -> None:
    member.no_sessions = True
    for _ in range(2):
        assert client.get("k", serializable=True) is None
        with pytest.raises(UnavailableError, match="nothing was changed"):
            client.put("k", "1", timeout=0.1)
    member.no_sessions = False
    client.put("k", "1")
    assert session_of(client) and writes(store) == 1


def test_many_writes_wait_for_the_session(member: Member, client: Client, store: Client) -> None:
    client.get("k")
    call_all(client, puts(20, b"x" * 50_000))
    assert {request.sequence for request in member.requests(Kind.PUT)} == set(range(1, 21))
    assert writes(store) == 20


@pytest.mark.parametrize(
    "code", [Code.NO_LEADER, Code.UNAVAILABLE, Code.TIMEOUT, Code.STOPPED, Code.QUARANTINED]
)
def test_a_refused_request_is_retried_on_another_member(
    members: list[Member], store: Client, code: Code
) -> None:
    first, second = members
    first.refusals = [code] * 50
    with connect(first, second) as client:
        client.put("k", "1")
        assert client.get("k").value == b"1"
        assert client.endpoint == second.endpoint and len(first.refusals) == 49
    assert writes(store) == 1


@pytest.mark.parametrize("code", [Code.NOT_FOR_LEARNER, Code.CORRUPT])
def test_the_client_fails_over_from_a_learner_or_a_corrupt_member(
    members: list[Member], store: Client, code: Code
) -> None:
    first, second = members
    first.refusals = [code] * 50
    with connect(first, second) as client:
        client.put("k", "1")
        assert client.get("k").value == b"1"
    # If every member returns the error, the caller gets it.
    second.refusals = [code] * 50
    with connect(first, second) as client:
        for call in (client.get, client.put):
            with pytest.raises(RequestError) as refused:
                call("k")
            assert refused.value.code is code
    first.refusals = [code]
    with connect(first) as client, pytest.raises(RequestError):
        client.get("k")
    assert writes(store) == 1


def test_a_member_that_is_down_does_not_count_as_a_refusal(members: list[Member]) -> None:
    late, learner = members
    learner.refusals = [Code.NOT_FOR_LEARNER] * 500
    late.hello_error = (Code.STOPPED, b"starting")
    with connect(late, learner) as client:
        pending = start(client, Kind.RANGE, range_request("k"))
        wait_until(lambda: len(learner.refusals) <= 497, "three refusals")
        late.hello_error = None
        pending.result()


def test_the_client_backs_off_when_all_members_refuse(members: list[Member]) -> None:
    for member in members:
        member.refusals = [Code.NO_LEADER] * 500
    fails = pytest.raises(UnavailableError, match=r"nothing was changed.*etcdserver: no leader")
    with connect(*members) as client, fails:
        client.get("k", timeout=2)
    # The client pauses 20, 50, 100, 200 and then 400 ms after trying both: 9 rounds in 2 s.
    assert sum(500 - len(member.refusals) for member in members) <= 2 * 9


def test_a_refused_read_does_not_abort_a_write_without_a_session(members: list[Member]) -> None:
    first, second = members
    first.held_kinds = {Kind.PUT}
    with connect(first, second, session=False) as client:
        write = start(client, *puts(1)[0])
        wait_until(lambda: first.held, "the response")
        first.refusals = [Code.NO_LEADER] * 3
        # The client stays connected and backs off until the write's response arrives.
        began = time.monotonic()
        client.get("k")
        assert time.monotonic() - began >= sum(map(native_link.BACKOFF.limit, (0, 1))) / 2
        assert not second.hellos() and not write.done()
        first.release()
        write.result()


@pytest.mark.parametrize(
    ("leader", "reason"),
    [(0, "this member sees no leader"), (7, "a request was not answered in time")],
)
def test_the_reason_for_a_late_response_is_reported(
    member: Member, client: Client, leader: int, reason: str
) -> None:
    def is_reported() -> bool:
        with pytest.raises(UnavailableError) as failed:
            client.get("k", timeout=0.4)
        return reason in str(failed.value)

    member.announced = QUICK | {"leader": leader}
    member.losses = [drop] * 1000
    wait_until(is_reported, "the reason")


def test_first_endpoint_down(member: Member) -> None:
    [port] = free_ports(1)
    with Client(f"tcp://127.0.0.1:{port},{member.endpoint}", timeout=SECONDS) as client:
        assert client.get("k", timeout=3) is None
        client.put("k", "1")
        assert client.get("k").value == b"1"


def test_unreachable_endpoint() -> None:
    with (
        Client("tcp://127.0.0.1:1", timeout=0.3) as client,
        pytest.raises(UnavailableError, match=r"nothing was changed.*cannot connect"),
    ):
        client.put("k", "1")


def test_a_node_that_comes_back_but_is_not_ready_is_reported(
    member: Member, client: Client
) -> None:
    def is_reported() -> bool:
        with pytest.raises(UnavailableError) as failed:
            client.get("k", timeout=0.3)
        return "starting" in str(failed.value)

    client.put("k", "1")
    member.losses, member.hello_error = [drop_and_cut], (Code.STOPPED, b"starting")
    wait_until(is_reported, "the reason")


def test_a_refused_hello_is_reported(member: Member) -> None:
    member.hello_error = (Code.PERMISSION_DENIED, b"wrong token")
    with Client(member.endpoint, timeout=SECONDS, token="x") as client:
        with pytest.raises(RequestError, match="wrong token") as refused:
            client.put("k", "1")
        assert refused.value.code is Code.PERMISSION_DENIED
    assert member.hellos()[0].token == "x"


def test_garbage_closes_only_the_connection(member: Member, client: Client, store: Client) -> None:
    def garble(message: Message) -> None:
        drop(message)
        message.connection.binding.write(b"\0\x0dnot a message")  # as a frame of ZeroMQ

    member.losses = [garble]
    client.put("k")
    assert writes(store) == 1 and len(member.proxy.connections) > 1


def test_heartbeats_while_waiting(member: Member, client: Client) -> None:
    member.announced = {"heartbeat_ms": 250}
    member.held_kinds = {Kind.DEFRAG}
    pending = start(client, Kind.DEFRAG)
    wait_until(lambda: member.held and len(member.sent(Opcode.PING)) >= 3, "three PINGs")
    member.release()
    pending.result()
    assert len(member.requests(Kind.DEFRAG)) == 1


def test_the_client_disconnects_from_a_silent_node(member: Member, client: Client) -> None:
    def fall_silent(message: Message) -> None:
        member.mute = True
        drop(message)

    member.announced, member.losses = QUICK, [fall_silent]
    with pytest.raises(UncertainError, match="no response to PING"):
        client.defragment()
    member.mute = False
    client.status()
    assert len(member.hellos()) >= 2


def test_close_ends_the_session_and_sends_goodbye(member: Member, client: Client) -> None:
    client.put("k", "1")
    session = session_of(client)
    client.close()
    client.close()
    wait_until(lambda: member.sent(Opcode.GOODBYE), "GOODBYE")
    assert [frame.session for frame in member.sent(Opcode.GOODBYE)] == [session]
    [request] = member.requests(Kind.SESSION_CLOSE)
    assert SessionClose.FromString(request.body).session == session
    with pytest.raises(CallerError, match="closed"):
        client.put("k", "2")


def test_close_sends_no_request_during_a_handshake(member: Member, client: Client) -> None:
    client.put("k", "1")
    hellos = len(member.hellos())

    def cut_and_fall_silent(message: Message) -> None:
        member.mute = True
        drop_and_cut(message)

    member.losses = [cut_and_fall_silent]
    start(client, Kind.RANGE, range_request("k"))
    wait_until(lambda: len(member.hellos()) > hellos, "the next connection")
    client.close()  # the referee checks it
    assert not member.requests(Kind.SESSION_CLOSE)


def test_fork_opens_a_connection_of_its_own(member: Member, client: Client) -> None:
    client.put("k", "parent")
    member.held_kinds = {Kind.DELETE_RANGE}
    left = start(client, Kind.DELETE_RANGE, range_request("k"))
    wait_until(lambda: member.held, "the response")
    read, write = os.pipe()
    pid = os.fork()
    if pid == 0:
        try:
            client.put("child", "1")
            os.write(write, f"{session_of(client)} {outcome_of(left).name}".encode())
        finally:
            os._exit(0)
    os.close(write)
    assert os.waitpid(pid, 0)[1] == 0
    session, outcome = os.read(read, 100).decode().split()
    os.close(read)
    assert int(session) not in (0, session_of(client))
    assert outcome == "UNKNOWN"
    member.release()
    left.result()
    assert client.get("child").value == b"1"
