"""The backoff, the guard and the timeout of `transaction`."""

import asyncio
import time

import pytest

from kvnode import AsyncClient, Client, LockLostError, UnavailableError
from kvnode.client.recipes import transaction


@pytest.mark.slow(seconds=3)
def test_concurrent_increments_take_few_attempts(client: Client, url: str) -> None:
    attempts = 0

    async def add_one(txn) -> None:
        nonlocal attempts
        attempts += 1
        txn.put("sum", str(int(await txn.get("sum") or 0) + 1))

    async def case() -> None:
        async with AsyncClient(url, timeout=60) as other:
            await asyncio.gather(*(other.transaction(add_one) for _ in range(200)))

    asyncio.run(case())
    assert client.get("sum").value == b"200"
    assert attempts < 5000  # 20,100 without a backoff; bench/transactions.py gives the usual number


def test_a_commit_ends_a_pause(client: Client, url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def add_one(txn) -> None:
        txn.put("sum", str(int(await txn.get("sum") or 0) + 1))

    async def case() -> None:
        paused = asyncio.Event()
        monkeypatch.setattr(transaction.Attempts, "next_pause", lambda _: paused.set() or 3600)

        async def loses_once(txn) -> None:
            await add_one(txn)
            if not paused.is_set():
                await other.put("sum", "10")

        async with AsyncClient(url, timeout=60) as other, asyncio.timeout(60):
            loser = asyncio.ensure_future(other.transaction(loses_once))
            await paused.wait()
            await other.transaction(add_one)
            await loser

    asyncio.run(case())
    assert client.get("sum").value == b"12"


def test_a_transaction_can_conflict_with_one_inside_it(client: Client) -> None:
    seen = []

    def outer(txn) -> None:
        seen.append(txn.get("a"))
        if len(seen) == 1:
            client.transaction(lambda inner: inner.put("a", "inner"))
        txn.put("a", "outer")

    client.transaction(outer)
    assert seen == [None, b"inner"] and client.get("a").value == b"outer"


def test_a_compaction_repeats_the_transaction_whose_revision_it_removes(client: Client) -> None:
    def outer(txn) -> bytes:
        if txn.get("a") is None:
            client.compact(client.put("a", "1").revision)
        return client.transaction(lambda inner: txn.get("b") or txn.get("a"), timeout=10)

    assert client.transaction(outer) == b"1"


def test_a_guard_that_is_held_allows_retries(client: Client) -> None:
    def add(txn) -> None:
        if (value := txn.get("a")) is None:
            client.put("a", "1")
        txn.put("a", (value or b"") + b"2")

    with client.lock("lock") as lock:
        client.transaction(add, guard=lock)
        assert client.transaction(lambda txn: txn.get("a"), guard=lock) == b"12"
    with pytest.raises(LockLostError):
        client.transaction(lambda txn: pytest.fail("it has run"), guard=lock)


@pytest.mark.parametrize("writes", [True, False])
@pytest.mark.parametrize("loss", ["deleted", "released", "acquired again"])
def test_a_guard_that_is_lost_meanwhile(client: Client, writes: bool, loss: str) -> None:
    runs = []

    def function(txn) -> None:
        runs.append(txn.get("a"))
        if writes:
            txn.put("a", "1")
        if loss == "deleted":
            client.delete(lock.key)
        else:
            lock.release()
        if loss == "acquired again":
            lock.acquire()

    lock = client.lock("lock")
    lock.acquire()
    with pytest.raises(LockLostError):
        client.transaction(function, guard=lock)
    lock.close()
    assert runs == [None] and client.get("a") is None


def test_a_timeout_ends_the_attempts(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0.0

    def conflicting(txn) -> None:
        nonlocal now
        now += 10
        txn.get("a")
        client.put("a")
        txn.put("b", "1")

    monkeypatch.setattr(transaction, "monotonic", lambda: now)
    monkeypatch.setattr(transaction, "PAUSE_SECONDS_MAX", 0)
    with pytest.raises(UnavailableError, match=r"within 55 s \(conflicts: 4\); nothing was"):
        client.transaction(conflicting, timeout=55)
    assert client.get("b") is None

    now = 0.0  # without a timeout, the attempts outlast the client's 60 s
    client.transaction(lambda txn: conflicting(txn) if now < 100 else txn.put("b", "2"))
    assert client.get("b").value == b"2"


def test_a_function_that_outlasts_the_timeout_writes_nothing(client: Client) -> None:
    def slow(txn) -> None:
        txn.put("a", "1")
        time.sleep(0.02)

    with pytest.raises(UnavailableError, match="nothing was changed"):
        client.transaction(slow, timeout=0.01)
    assert client.get("a") is None


def test_the_timeout_holds_during_an_outage() -> None:
    with Client("127.0.0.1:1", timeout=None) as client, pytest.raises(UnavailableError):
        client.transaction(lambda txn: txn.get("a"), timeout=0.05)
