"""A write is done, not done, or unknown, and the outcome reported to its caller is never wrong.

Each kind of write loses its request, its response or its member, over each protocol. What the
caller was told is then compared with the store.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

import grpc
import pytest

from kvnode import (
    AppliedError,
    Client,
    Code,
    RequestError,
    UnavailableError,
    UncertainError,
    get,
    put,
    version,
)
from kvnode.base.codes import Kind
from kvnode.base.failpoint import FOLDER_VARIABLE, VARIABLE
from kvnode.cli.main import run
from kvnode.client.links.grpc_link import GrpcLink
from kvnode.client.messages import txn_request
from kvnode.config.node_config import Config
from kvnode.proto.v3lock_pb2 import LockRequest
from kvnode.server.bootstrap.discovery import by_service
from tests.faults.network.losing_proxy import LosingProxy
from tests.support.servers.cluster import Cluster, serving
from tests.support.servers.console import Console
from tests.support.servers.node import Node
from tests.support.servers.process import free_ports

WAIT_SECONDS = 60
PROTOCOLS = "grpc", "native", "native without a session"
_numbers = count(1000)
Step = Callable[[Client, str], Any]


class Write(NamedTuple):
    """Each step gets a client and a new name, which is also a number."""

    send: Step
    executions: Step
    prepare: Step = lambda client, name: None
    resent: bool = True
    """A session makes it safe to resend, so its outcome is known if a member responds."""


def writes_of(store: Client, key: str) -> int:
    found = store.get(key)
    return found.version if found else 0


def rewrites_of(store: Client, key: str) -> int:
    return writes_of(store, key) - 1


def is_gone(store: Client, key: str) -> bool:
    return store.get(key) is None


def leased_key(store: Client, key: str) -> None:
    store.put(key, lease=store.grant(600, int(key)).id)


def is_compacted(store: Client, key: str) -> bool:
    try:
        store.get(key, revision=_prepared[key] - 1)
    except RequestError as error:
        assert error.code is Code.COMPACTED
        return True
    return False


def note_revision(store: Client, key: str) -> None:
    _prepared[key] = store.put(key).revision


def user_and_role(store: Client, name: str) -> None:
    store.user_add(name)
    store.role_add(name)


def peer_url(name: str) -> str:
    return f"http://127.0.0.99:{name}"


def learners(store: Client, name: str) -> list[int]:
    return [
        member.id for member in store.member_list().members if member.peer_urls == [peer_url(name)]
    ]


def no_learners(store: Client, name: str) -> None:
    for member in store.member_list().members:
        if member.is_learner:
            store.member_remove(member.id)


def one_learner(store: Client, name: str) -> None:
    no_learners(store, name)
    _prepared[name] = store.member_add([peer_url(name)], learner=True).member.id


_prepared: dict[str, int] = {}
"""What `prepare` has found out for `send`: a revision or a member's ID."""
WRITES = {
    "put": Write(Client.put, writes_of),
    "put with prev_kv": Write(partial(Client.put, prev_kv=True), rewrites_of, Client.put),
    "refused put": Write(partial(Client.put, lease=404), writes_of),
    "delete": Write(Client.delete, is_gone, Client.put),
    "delete with prev_kv": Write(partial(Client.delete, prev_kv=True), is_gone, Client.put),
    "txn": Write(lambda c, key: c.txn(then=[put(key, "")]), writes_of),
    "txn that reads": Write(
        lambda c, key: c.txn(version(key) == 0, then=[put(key, ""), get(key)]), writes_of
    ),
    "txn that fails and reads": Write(
        lambda c, key: c.txn(version(key) == 0, then=[put(key, "")], otherwise=[get(key)]),
        lambda store, key: None if writes_of(store, key) == 1 else 2,
        Client.put,
    ),
    "transaction": Write(lambda c, key: c.transaction(lambda txn: txn.put(key, "")), writes_of),
    "publish": Write(lambda c, key: c.publish({key: ""}), writes_of),
    "put_batch": Write(lambda c, key: c.put_batch([(key, "")]), writes_of),
    "txn_batch": Write(
        lambda c, key: c.txn_batch([txn_request([], [put(key, ""), get(key)])]), writes_of
    ),
    "compact": Write(lambda c, key: c.compact(_prepared[key]), is_compacted, note_revision),
    "grant": Write(
        lambda c, name: c.grant(600, int(name)),
        lambda store, name: store.time_to_live(int(name)).ttl > 0,
    ),
    "revoke": Write(lambda c, name: c.revoke(int(name)), is_gone, leased_key),
    "user_add": Write(
        Client.user_add, lambda store, name: name in store.user_list().users, resent=False
    ),
    "user_delete": Write(
        Client.user_delete,
        lambda store, name: name not in store.user_list().users,
        Client.user_add,
        resent=False,
    ),
    "role_add": Write(
        Client.role_add, lambda store, name: name in store.role_list().roles, resent=False
    ),
    "user_grant_role": Write(
        lambda c, name: c.user_grant_role(name, name),
        lambda store, name: len(store.user_get(name).roles),
        user_and_role,
        resent=False,
    ),
    "member_add": Write(
        lambda c, name: c.member_add([peer_url(name)], learner=True),
        lambda store, name: len(learners(store, name)),
        no_learners,
        resent=False,
    ),
    "member_remove": Write(
        lambda c, name: c.member_remove(_prepared[name]),
        lambda store, name: not learners(store, name),
        one_learner,
        resent=False,
    ),
}


def kinds(protocol: str) -> list[str]:
    return [kind for kind in WRITES if protocol != "grpc" or not kind.endswith("_batch")]


def port_of(node: Node, protocol: str) -> int:
    return node.port if protocol == "grpc" else node.zmq_port


def url_of(port: int | str, protocol: str) -> str:
    address = port if isinstance(port, str) else f"127.0.0.1:{port}"
    return f"{'http' if protocol == 'grpc' else 'tcp'}://{address}"


def connect(protocol: str, *ports: int | str) -> Client:
    """Returns a client that is connected to the first port, and has its session."""
    urls = [url_of(port, protocol) for port in ports]
    client = Client(urls, WAIT_SECONDS, session=protocol == "native")
    client.put("warm")
    return client


def check(kind: str, client: Client, store: Client, fault: Callable[[], object]) -> str:
    """Sends a write after `fault`, and compares its outcome with the store. Returns the outcome."""
    write, name = WRITES[kind], str(next(_numbers))
    write.prepare(store, name)
    fault()
    result = None
    try:
        result, told = write.send(client, name), "done"
    except AppliedError as error:
        result, told = error, "applied"
    except RequestError, UnavailableError:
        told = "not done"
    except UncertainError:
        told = "unknown"
    revision = store.put("after").revision - 1
    allowed = {"done": [1], "applied": [1], "not done": [0], "unknown": [0, 1]}[told]
    assert write.executions(store, name) in [*allowed, None], f"{kind}: the caller was told {told}"
    if result is not None and write.resent:
        assert result.revision == revision, kind
        if kind.startswith("txn") and kind != "txn_batch":
            assert result.succeeded is ("fails" not in kind), kind
    return told


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    (peer_port,) = free_ports(1)  # it listens once a member is added
    with Node(
        tmp_path_factory.mktemp("node") / "data", f"--listen-peer-urls=http://127.0.0.1:{peer_port}"
    ) as started:
        yield started


@pytest.fixture(scope="module")
def store(node: Node) -> Iterator[Client]:
    with Client(node.endpoint, WAIT_SECONDS) as client:
        yield client


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize("lost", ["request", "response"])
@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_a_message_is_lost(node: Node, store: Client, protocol: str, lost: str) -> None:
    for kind in kinds(protocol):
        with (
            LosingProxy(port_of(node, protocol)) as proxy,
            connect(protocol, proxy.address) as client,
        ):
            told = check(kind, client, store, partial(proxy.lose, lost))
            assert not proxy.armed
        if protocol != "native" or not WRITES[kind].resent:
            assert told == "unknown", kind
        elif lost == "response" and ("prev_kv" in kind or "reads" in kind):
            assert told == "applied", kind
        else:
            assert told == ("not done" if "refused" in kind else "done"), kind


@pytest.mark.slow(seconds=30)
@pytest.mark.parametrize("lost", ["request", "response"])
@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_no_member_responds_afterwards(node: Node, store: Client, protocol: str, lost: str) -> None:
    def fault() -> None:
        client.timeout = 0.5
        proxy.lose(lost, then=partial(setattr, proxy, "refuses", True))

    told: Counter[str] = Counter()
    for kind in kinds(protocol):
        with (
            LosingProxy(port_of(node, protocol)) as proxy,
            connect(protocol, proxy.address) as client,
        ):
            told[check(kind, client, store, fault)] += 1
    assert told["unknown"] and not told["done"] and not told["applied"]


@pytest.mark.slow(seconds=120)
@pytest.mark.parametrize("protocol", ["grpc", "native"])
def test_the_member_is_lost(tmp_path: Path, protocol: str) -> None:
    """The member crashes before it sends the response. Leader and follower alternate."""
    told: Counter[str] = Counter()
    with serving(Cluster(tmp_path)) as cluster, Client(cluster.endpoints, WAIT_SECONDS) as store:
        for number, kind in enumerate(kind for kind in kinds(protocol) if "member" not in kind):
            victim = cluster.followers()[0] if number % 2 else cluster.leader()
            others = [port_of(node, protocol) for node in cluster.nodes if node is not victim]
            with (
                LosingProxy(port_of(victim, protocol)) as proxy,
                connect(protocol, proxy.address, *others) as client,
            ):
                fault = partial(proxy.lose, "response", then=victim.kill)
                outcome = check(kind, client, store, fault)
            assert outcome != "unknown" or protocol == "grpc" or not WRITES[kind].resent, kind
            told[outcome] += 1
            victim.kill()
            victim.start()
    print(f"\n{protocol}: {dict(told)}")


@pytest.mark.parametrize("kind", ["put with prev_kv", "txn that fails and reads"])
def test_grpc_reports_a_result_that_died_with_the_applier(tmp_path: Path, kind: str) -> None:
    env = {VARIABLE: "applier:committed:20", FOLDER_VARIABLE: str(tmp_path)}
    with Node(tmp_path / "data", env=env) as node, connect("grpc", node.port) as client:
        revision = client.put("k").revision
        with pytest.raises(AppliedError) as caught:
            for _ in range(20):
                revision = WRITES[kind].send(client, "k").revision
        assert caught.value.revision == client.range("k").revision == revision + ("put" in kind)
        assert caught.value.succeeded is (None if "put" in kind else False)


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize("mib", [200, 300], ids=["for the gateway", "for the applier"])
@pytest.mark.parametrize("protocol", ["grpc", "native"])
def test_the_response_is_too_large(node: Node, protocol: str, mib: int) -> None:
    with connect(protocol, port_of(node, protocol)) as client:
        for number in range(4):
            client.put(f"large/{number}", bytes(1 << 20))
        with pytest.raises(AppliedError) as caught:
            client.txn(then=[put("k", ""), *[get("large/", prefix=True)] * (mib // 4)])
        assert caught.value.succeeded and caught.value.revision == client.get("k").mod_revision


def test_the_lock_service_carries_on_after_a_lost_result(tmp_path: Path) -> None:
    env = {VARIABLE: "applier:committed:20", FOLDER_VARIABLE: str(tmp_path)}
    with (
        Node(tmp_path / "data", env=env) as node,
        connect("grpc", node.port) as client,
        grpc.insecure_channel(node.address) as channel,
    ):
        lease = client.grant(600).id
        for number in range(20):
            request = LockRequest(name=b"lock%d" % number, lease=lease).SerializeToString()
            channel.unary_unary("/v3lockpb.Lock/Lock")(request, timeout=WAIT_SECONDS)
        assert (tmp_path / env[VARIABLE]).exists()
        assert [kv.version for kv in client.range("lock", prefix=True).kvs] == [1] * 20


@pytest.mark.parametrize("protocol", ["grpc", "native"])
def test_an_alarm_whose_result_is_lost(tmp_path: Path, protocol: str) -> None:
    env = {VARIABLE: "applier:committed:20", FOLDER_VARIABLE: str(tmp_path)}
    with (
        Node(tmp_path / "data", env=env) as node,
        connect(protocol, port_of(node, protocol)) as client,
        pytest.raises(AppliedError, match=r"lost: revision 2$"),
    ):
        for _ in range(20):
            client.alarms("ACTIVATE", "NOSPACE", 1)


@pytest.mark.parametrize("lost", ["request", "response"])
@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_recipes_carry_on(node: Node, store: Client, protocol: str, lost: str) -> None:
    """The fault hits the grant, the key's transaction, and what follows."""
    for skip in range(4):
        name = str(next(_numbers))
        with (
            LosingProxy(port_of(node, protocol)) as proxy,
            connect(protocol, proxy.address) as client,
        ):
            proxy.lose(lost, skip)
            with client.election(name).lead("first") as leadership:
                leadership.proclaim("second")
                (key,) = store.range(f"{name}/", prefix=True).kvs
                assert leadership.held and key.value == b"second"
                assert key.create_revision == leadership.revision
            assert not store.range(f"{name}/", prefix=True).kvs


def test_discovery_carries_on(node: Node, store: Client) -> None:
    store.put("/_etcd/registry/token/_config/size", "1")
    with LosingProxy(node.port) as proxy:
        proxy.lose("response", skip=2)  # two reads precede the registration
        config = Config(
            discovery_token="token",
            discovery_endpoints=(proxy.address,),
            initial_advertise_peer_urls=("http://127.0.0.1:2380",),
        )
        assert len(by_service(config)) == 1 and not proxy.armed


def test_a_guard_is_not_taken_for_the_conditions(node: Node, store: Client) -> None:
    with (
        LosingProxy(node.zmq_port) as proxy,
        connect("native", proxy.address) as client,
        store.lock("guard") as guard,
    ):
        proxy.lose("response")
        with pytest.raises(AppliedError) as caught:
            client.txn(version("warm") == 0, then=[put("k", "")], otherwise=[get("k")], guard=guard)
    assert caught.value.succeeded is None


@pytest.mark.parametrize(
    ("protocol", "words", "status", "said"),
    [
        ("native", "put KEY new --prev-kv", 9, "was executed, but its response is lost: revision"),
        ("native", "del KEY --prev-kv", 9, "don't repeat the command"),
        ("native", "role add KEY", 7, "may have been executed"),
        ("grpc", "put KEY new", 7, "may have been executed"),
        ("grpc", "lease grant 600", 7, "check whether the change was made"),
    ],
)
def test_commands_say_what_happened(
    node: Node,
    store: Client,
    capsys: pytest.CaptureFixture[str],
    protocol: str,
    words: str,
    status: int,
    said: str,
) -> None:
    store.put(key := str(next(_numbers)))
    with LosingProxy(port_of(node, protocol)) as proxy:
        proxy.lose("response")
        url = url_of(proxy.address, protocol)
        assert (
            run(
                [
                    *words.replace("KEY", key).split(),
                    "--endpoints",
                    url,
                    f"--command-timeout={WAIT_SECONDS}s",
                ]
            )
            == status
        )
    printed = capsys.readouterr().err
    assert said in printed and "nothing was changed" not in printed


def test_the_console_shows_a_conflict_whose_response_is_lost(node: Node, store: Client) -> None:
    store.put(key := str(next(_numbers)), "theirs")
    with LosingProxy(node.zmq_port) as proxy, Console(f"tcp://{proxy.address}") as console:
        console.post("save", path="warm", value="", seen=0)
        proxy.lose("response")
        saved = console.post("save", path=key, value="bWluZQ==", seen=0)
        assert not proxy.armed
    assert not saved["done"] and saved["key"]["value"] == "dGhlaXJz"


@pytest.mark.parametrize("delayed", [0, 1], ids=["the key's creation", "a proclamation"])
def test_a_delayed_attempt_does_not_undo_a_later_proclamation(
    node: Node, store: Client, monkeypatch: pytest.MonkeyPatch, delayed: int
) -> None:
    """Over gRPC, a frozen member may execute an attempt long after the client has resent it."""
    call, sent, name = GrpcLink.call, [], str(next(_numbers))

    def recording(link: GrpcLink, kind: Kind, body: bytes, *rest: Any, **named: Any) -> Any:
        if kind is Kind.TXN:
            sent.append(body)
        return call(link, kind, body, *rest, **named)

    monkeypatch.setattr(GrpcLink, "call", recording)
    with (
        connect("grpc", node.port) as client,
        client.election(name).lead("first") as leadership,
        grpc.insecure_channel(node.address) as channel,
    ):
        leadership.proclaim("second")
        leadership.proclaim("third")
        channel.unary_unary("/etcdserverpb.KV/Txn")(sent[delayed], timeout=WAIT_SECONDS)
        assert store.election(name).leader().value == b"third"
