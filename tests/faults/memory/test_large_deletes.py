"""In a real memory cgroup, no delete that is accepted gets a process killed."""

import random
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from kvnode import delete, get
from kvnode.base.codes import Kind
from kvnode.base.errors import AppliedError, CompactedError, RequestError, UncertainError
from kvnode.base.limits import MIB
from kvnode.client.client import Client
from kvnode.proto import rpc_pb2 as pb
from tests.cluster.nemesis import Trial, suspended
from tests.support.faults.cgroups import memory_cgroup
from tests.support.servers.node import Node, small_memory_limit
from tests.support.servers.process import GATEWAYS

ADVICE = "delete smaller ranges"
REFUSALS = RequestError, UncertainError  # the second if a busy machine made the client resend
# The number of keys, and the bytes of each key and value.
PARTS = [(60_000, 12, 0), (40_000, 120, 10), (5000, 1500, 10), (8000, 40, 2000), (30, 20, 600_000)]


@contextmanager
def limited_node(folder: Path, gateways: int = GATEWAYS) -> Iterator[Node]:
    with ExitStack() as stack:
        try:
            group = stack.enter_context(memory_cgroup(small_memory_limit(gateways)))
        except OSError as error:
            pytest.skip(f"needs a memory cgroup: {error}")
        yield stack.enter_context(Node(folder, f"--gateways={gateways}", prefix=group.prefix))
        assert group.oom_kills() == 0


@pytest.fixture
def client(tmp_path: Path) -> Iterator[Client]:
    with limited_node(tmp_path / "data") as node, Client(node.endpoint, timeout=60) as made:
        yield made


def fill(client: Client, part: int, count: int, key_bytes: int, value_bytes: int) -> list[bytes]:
    keys = [(b"k/%02d/%06d" % (part, n)).ljust(key_bytes) for n in range(count)]
    together = MIB // (key_bytes + value_bytes + 100)
    for at in range(0, count, together):
        client.put_batch((key, bytes(value_bytes)) for key in keys[at : at + together])
    return keys


def delete_most(client: Client, keys: list[bytes], prev_kv: bool = False) -> int:
    """Deletes nearly as many of the first keys as the node accepts. Returns their number."""
    count = len(keys)
    while True:
        try:
            with suppress(AppliedError):  # only the response was too large
                client.delete("k/", keys[count - 1] + b"\0", prev_kv=prev_kv)
            return count
        except REFUSALS as error:
            if ADVICE not in str(error):
                raise
        count = count * 95 // 100


@pytest.mark.slow(seconds=15)
def test_following_the_advice_of_the_error(client: Client) -> None:
    keys = fill(client, 0, 250_000, key_bytes=120, value_bytes=1)
    assert delete_most(client, keys[:12_000]) == 12_000
    del keys[:12_000]
    with pytest.raises(REFUSALS, match=ADVICE):
        client.delete("k/", prefix=True)
    while keys:
        del keys[: delete_most(client, keys)]
    client.put("k/last", "v")
    assert client.delete("k/", prefix=True).deleted == 1


@pytest.mark.slow(seconds=15)
def test_concurrent_deletes_through_four_gateways(tmp_path: Path) -> None:
    """Each needs most of the memory, and consensus would merge them into one entry."""
    with limited_node(tmp_path / "data", gateways=4) as node, ExitStack() as stack:
        clients = []
        for part in range(4):
            with node.only_gateway(part):
                clients.append(stack.enter_context(Client(node.endpoint, timeout=60)))
                clients[-1].put("connected", "")
            fill(clients[-1], part, 40_000, key_bytes=250, value_bytes=1)
        pool = stack.enter_context(ThreadPoolExecutor(len(clients)))
        with suspended(node, "consensus"):
            deletes = [
                pool.submit(client.delete, f"k/{part:02}/", prefix=True)
                for part, client in enumerate(clients)
            ]
            Trial.hold(1)
        assert [done.result().deleted for done in deletes] == [40_000] * 4


@pytest.mark.slow(seconds=10)
def test_reading_and_clearing_large_values(client: Client) -> None:
    fill(client, 0, 250, key_bytes=20, value_bytes=600_000)
    with pytest.raises(REFUSALS, match=ADVICE):
        client.txn(then=[get("k/", prefix=True), delete("k/", prefix=True)], timeout=15)
    assert client.delete("k/", prefix=True).deleted == 250


@pytest.mark.slow(seconds=10)
def test_reading_deleted_values_in_a_write(client: Client) -> None:
    """The gateway's estimate sees only live keys, so the applier's own limit must hold."""
    fill(client, 0, 200, key_bytes=20, value_bytes=1_000_000)
    revision = client.delete("k/", prefix=True).header.revision - 1

    def read_and_put(megabytes: int, times: int) -> bytes:
        keys = pb.RangeRequest(key=b"k/", range_end=b"k/00/%06d" % megabytes, revision=revision)
        operations = [{"request_range": keys}] * times + [{"request_put": {"key": b"done"}}]
        return client.call(Kind.TXN, pb.TxnRequest(success=operations).SerializeToString())

    for megabytes, times in ((14, 20), (200, 1)):
        with pytest.raises(AppliedError) as caught:
            read_and_put(megabytes, times)
        assert client.get("done").mod_revision == caught.value.revision
    assert len(read_and_put(10, 2)) > 20_000_000


@pytest.mark.slow(seconds=10)
def test_a_watch_that_starts_after_the_delete(client: Client) -> None:
    fill(client, 0, 250, key_bytes=20, value_bytes=600_000)
    revision = client.delete("k/", prefix=True).header.revision
    with (
        pytest.raises(CompactedError),
        client.watch("k/", prefix=True, start_revision=revision, prev_kv=True) as watch,
    ):
        watch.take(timeout=30)
    with client.watch("k/", prefix=True, start_revision=revision) as watch:
        assert len(watch.take(timeout=30)) == 250


@pytest.mark.slow(seconds=30)
@pytest.mark.parametrize("watch_prev_kv", [False, True])
@pytest.mark.parametrize("prev_kv", [False, True])
@pytest.mark.parametrize("seed", range(2))
def test_generated_shapes(client: Client, seed: int, prev_kv: bool, watch_prev_kv: bool) -> None:
    rng = random.Random(f"{seed} {prev_kv} {watch_prev_kv}")
    keys: list[bytes] = []
    for part in range(8):
        filled = fill(client, part, *rng.choice(PARTS))
        deleted = rng.choice([0, 0, len(filled) // 3])
        client.delete(filled[0], filled[deleted])
        keys += filled[deleted:]
    with client.watch("k/", prefix=True, prev_kv=watch_prev_kv) as watch:
        while keys:
            # The client pauses a watch while many events wait, and then no estimate counts it.
            client.put("k/marker", "")
            watch.take(timeout=30)
            count = delete_most(client, keys, prev_kv)
            seen: list[bytes] = []
            while len(seen) < count:
                seen += [event.kv.key for event in watch.take(timeout=30)]
            assert seen == keys[:count]
            del keys[:count]


@pytest.mark.slow(seconds=20)
def test_one_of_four_gateways_delivers_a_delete_of_230_mib(tmp_path: Path) -> None:
    """With a quarter of 1 GiB, a gateway would cancel the watch above 192 MiB."""
    with (
        Node(tmp_path / "data", "--gateways=4") as node,
        Client(node.endpoint, timeout=60) as client,
    ):
        fill(client, 0, 402, key_bytes=20, value_bytes=600_000)
        with client.watch("k/", prefix=True, prev_kv=True) as watch:
            client.delete("k/", prefix=True)
            assert len(watch.take(timeout=60)) == 402
