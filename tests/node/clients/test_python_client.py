"""Tests the sync and async Python clients against both kvnode and etcd."""

from collections.abc import Iterator
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric.rsa import generate_private_key
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
)

from kvnode import (
    RequestError,
    create_revision,
    delete,
    get,
    mod_revision,
    put,
    txn,
    value,
    version,
)
from kvnode.base.codes import Code
from kvnode.client.client import Client
from tests.support.clients.styles import STYLES, run
from tests.support.servers.etcd import Etcd, find, why_missing
from tests.support.servers.node import Node

TRIES = 3


@pytest.fixture(scope="module")
def flags(tmp_path_factory: pytest.TempPathFactory) -> tuple[str, ...]:
    """Flags for signed tokens, which all become stale whenever the users change."""
    folder = tmp_path_factory.mktemp("keys")
    key = generate_private_key(65537, 2048)
    (folder / "private").write_bytes(
        key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    )
    (folder / "public").write_bytes(
        key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    )
    keys = f"pub-key={folder / 'public'},priv-key={folder / 'private'}"
    return f"--auth-token=jwt,{keys},sign-method=RS256,ttl=10m", "--bcrypt-cost=4"


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory, flags: tuple[str, ...]) -> Iterator[Etcd]:
    if find("etcd") is None:
        pytest.skip(why_missing())
    with Etcd(tmp_path_factory.mktemp("etcd"), *flags) as started:
        yield started


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory, flags: tuple[str, ...]) -> Iterator[Node]:
    with Node(tmp_path_factory.mktemp("kvnode"), *flags) as started:
        yield started


@pytest.fixture(params=["etcd", "kvnode", "native"])
def server(request: pytest.FixtureRequest) -> str:
    """The endpoint that the client connects to."""
    if request.param == "native":
        return str(request.getfixturevalue("node").endpoint)
    started = request.getfixturevalue("etcd" if request.param == "etcd" else "node")
    return f"http://{started.address}"


@pytest.mark.smoke
@pytest.mark.parametrize("style", STYLES)
def test_keys(server: str, style: str) -> None:
    async def case(client: Any) -> None:
        await client.delete("", prefix=True)
        first = await client.put("a/1", "one")
        assert first.prev_kv is None
        again = await client.put(b"a/1", b"\xff", prev_kv=True)
        assert again.prev_kv.value == b"one" and again.revision == first.revision + 1
        await client.put("a/2", "two")
        assert await client.get("b") is None
        found = await client.get("a/1")
        assert (found.value, found.version, found.create_revision) == (b"\xff", 2, first.revision)
        assert (await client.get("a/1", revision=first.revision)).value == b"one"
        read = await client.range("a/", prefix=True, sort_order="DESCEND", limit=1)
        assert [kv.key for kv in read.kvs] == [b"a/2"] and read.more and read.count == 2
        assert (await client.range("a/1", "a/2", serializable=True)).count == 1
        parts = [part async for part in client.range_stream("a/", prefix=True)]
        assert [kv.key for part in parts for kv in part.kvs] == [b"a/1", b"a/2"]
        gone = await client.delete("a/", prefix=True, prev_kv=True)
        assert gone.deleted == 2 and gone.prev_kvs[1].value == b"two"
        await client.compact(gone.revision)
        with pytest.raises(RequestError) as refused:
            await client.get("a/1", revision=first.revision)
        assert refused.value.code is Code.COMPACTED

    run(case, style, server)


@pytest.mark.slow(seconds=60)
@pytest.mark.parametrize("style", STYLES)
def test_response_of_50_mib(server: str, style: str) -> None:
    async def case(client: Any) -> None:
        for number in range(50):
            await client.put(f"large/{number:02}", bytes([number]) * (1 << 20))
        read = await client.range("large/", prefix=True)
        assert [kv.value[:1] * (1 << 20) for kv in read.kvs] == [kv.value for kv in read.kvs]
        assert read.count == 50
        await client.delete("large/", prefix=True)

    run(case, style, server, timeout=120)


@pytest.mark.smoke
@pytest.mark.parametrize("style", STYLES)
def test_transactions(server: str, style: str) -> None:
    async def case(client: Any) -> None:
        await client.delete("", prefix=True)
        done = await client.txn(version("t") == 0, then=[put("t", "1")], otherwise=[get("t")])
        assert done.succeeded and done.responses[0].revision == done.revision
        done = await client.txn(version("t") == 0, then=[put("t", "2")], otherwise=[get("t")])
        assert not done.succeeded and done.responses[0].kvs[0].value == b"1"
        held = create_revision("t") > 0, mod_revision("t") < 1 << 40, value("t") != "2"
        done = await client.txn(
            *held,
            value("t", prefix=True) == b"1",
            then=[
                txn(version("u") > 0, otherwise=[put("u", prev_kv=True)]),
                delete("t", prev_kv=True),
            ],
        )
        assert done.succeeded and not done.responses[0].succeeded
        assert done.responses[1].prev_kvs[0].value == b"1"

    run(case, style, server)


@pytest.mark.smoke
@pytest.mark.parametrize("style", STYLES)
def test_leases_members_and_maintenance(server: str, style: str) -> None:
    async def case(client: Any) -> None:
        granted = await client.grant(60)
        await client.put("l", lease=granted.id)
        assert (await client.keep_alive(granted.id)).ttl == granted.ttl == 60
        assert (await client.time_to_live(granted.id, keys=True)).keys == [b"l"]
        assert granted.id in [lease.id for lease in (await client.leases()).leases]
        await client.revoke(granted.id)
        assert await client.get("l") is None
        assert (await client.time_to_live(granted.id)).ttl == -1
        [member] = (await client.member_list()).members
        status = await client.status()
        assert status.leader == status.header.member_id == member.id and status.db_size > 0
        assert not (await client.alarms()).alarms
        assert (await client.hash()).hash
        assert (await client.hash_kv()).hash_revision == status.revision
        await client.defragment()
        await client.defragment()  # the previous database may still have readers
        with pytest.raises(RequestError):
            await client.move_leader(member.id + 1)
        with pytest.raises(RequestError):
            await client.downgrade("VALIDATE", "1.0")

    run(case, style, server)


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize("style", STYLES)
def test_stale_tokens_are_renewed_transparently(server: str, style: str) -> None:
    """Adding a user invalidates all tokens. A client with a password or a token callback recovers
    automatically."""
    with Client(server, user="root", password="pw") as root:
        root.user_add("root", "pw")
        root.user_grant_role("root", "root")
        root.role_add("reader")
        root.role_grant_permission("reader", "READWRITE", "r/", prefix=True)
        root.user_add("ann", "secret")
        root.user_grant_role("ann", "reader")
        root.auth_enable()
        tokens = []

        def fetch_token() -> str:
            tokens.append(root.authenticate("ann", "secret").token)
            return tokens[-1]

        async def case(client: Any) -> None:
            await client.put("r/1", "v")
            for number in range(TRIES):
                root.user_add(f"u{number}", "pw")
                await client.put("r/1", "v")
                root.user_delete(f"u{number}")
                assert (await client.get("r/1")).value == b"v"
            with pytest.raises(RequestError) as refused:
                await client.get("other")
            assert refused.value.code is Code.PERMISSION_DENIED

        try:
            run(case, style, server, user="ann", password="secret")
            run(case, style, server, token=fetch_token)
            assert tokens
            with (
                Client(server, user="ann", password="no") as client,
                pytest.raises(RequestError, match="authentication failed"),
            ):
                client.get("r/1")
            assert root.user_get("ann").roles == ["reader"]
            assert root.role_get("reader").permissions[0].key == b"r/"
            assert root.auth_status().enabled
        finally:
            root.auth_disable()
            for name in root.user_list().users:
                root.user_delete(name)
            for name in root.role_list().roles:
                root.role_delete(name)
