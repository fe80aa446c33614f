"""Puts and deletes with a message or a time to live."""

from collections.abc import Callable
from typing import Any

import pytest

from kvnode import Client, Code, LockLostError, RequestError, UnavailableError, UncertainError
from kvnode.base.codes import Kind
from kvnode.base.limits import MESSAGE_BYTES_MAX
from kvnode.cli.main import run
from kvnode.client.links.grpc_link import GrpcLink
from kvnode.client.links.native_link import NativeLink
from kvnode.client.messages import delete_range_request, put_request
from kvnode.client.operations.single_write import ATTEMPTS

Interfere = Callable[..., None]


@pytest.fixture
def interfere(monkeypatch: pytest.MonkeyPatch, url: str) -> Interfere:
    """Sends `before` ahead of the next requests of a kind, or loses their responses."""
    link_class = NativeLink if url.startswith("tcp") else GrpcLink
    call = link_class.call

    def install(at: Kind, before: tuple[Kind, bytes] | None = None, times: int = 1) -> None:
        async def changed(link: Any, kind: Kind, *args: Any, **options: Any) -> bytes:
            nonlocal times
            if kind == at and times:
                times -= 1
                if before is None:
                    await call(link, kind, *args, **options)
                    raise UncertainError("lost")
                await call(link, *before)
            return await call(link, kind, *args, **options)

        monkeypatch.setattr(link_class, "call", changed)

    return install


def granted_seconds(client: Client, key: str) -> int:
    return client.time_to_live(client.get(key).lease).granted_ttl


def test_all_options_together(client: Client) -> None:
    first = client.put("m", "1", lease=client.grant(500), message="x" * MESSAGE_BYTES_MAX)
    with client.lock("lock") as lock:
        done = client.put("m", "2", ttl=600, message="why", prev_kv=True, guard=lock)
        assert (done.prev_kv.value, granted_seconds(client, "m")) == (b"1", 600)
        assert client.range("m", count_only=True)
        assert client.delete("m", prefix=True, message="gone", guard=lock)
        assert not client.delete("m", message="gone", guard=lock)
    past = client.past_events("m", start_revision=first.revision + 1, stamps=True)
    assert [event.kv.stamp.message for events in past for event in events] == ["why", "gone"]


def test_a_refused_put_leaves_no_lease(client: Client) -> None:
    before = {lease.id for lease in client.leases().leases}
    for options in ({"message": "x" * (MESSAGE_BYTES_MAX + 1)}, {"ignore_value": True}):
        with pytest.raises(RequestError):
            client.put("a", ttl=600, **options)
    assert {lease.id for lease in client.leases().leases} == before


def test_lost_responses(client: Client, interfere: Interfere) -> None:
    interfere(Kind.LEASE_GRANT)
    with pytest.raises(UnavailableError, match="nothing was written"):
        client.put("a", ttl=600)
    assert client.get("a") is None
    interfere(Kind.PUT)
    with pytest.raises(UncertainError):
        client.put("a", ttl=600)
    assert granted_seconds(client, "a") == 600


def test_a_lock_that_is_lost_after_the_read(client: Client, interfere: Interfere) -> None:
    client.put("a", "kept")
    for write in (client.put, client.delete):
        with client.lock("lock") as lock, pytest.raises(LockLostError):
            interfere(Kind.PUBLISH, (Kind.DELETE_RANGE, delete_range_request(lock.key)))
            write("a", message="why", guard=lock)
    assert client.get("a").value == b"kept"


def test_a_key_that_appears_after_the_read(client: Client, interfere: Interfere) -> None:
    client.put("a1")
    interfere(Kind.PUBLISH, (Kind.PUT, put_request("a2")), times=ATTEMPTS)
    with pytest.raises(RequestError, match="nothing was written") as refused:
        client.delete("a", prefix=True, message="why")
    assert refused.value.code == Code.CONFLICT
    interfere(Kind.PUBLISH, (Kind.PUT, put_request("a3")), times=ATTEMPTS - 1)
    assert client.delete("a", prefix=True, message="why").deleted == 3


def test_the_command(client: Client, url: str) -> None:
    put = ["put", "a", "1", "--endpoints", url, "--ttl"]
    assert run([*put, "600", "-m", "why"]) == 0
    for wrong in ("0", "5 --lease 1", "5 --ignore-lease"):
        assert run([*put, *wrong.split()]) != 0
    assert granted_seconds(client, "a") == 600
