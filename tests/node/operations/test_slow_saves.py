"""A client that stops reading pins nothing, and its snapshot survives whatever happens meanwhile.

Most cases run twice: with the snapshot in its spool, and with an export that still reads the
database.
"""

import contextlib
import os
import random
import re
import signal
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

import pytest

from kvnode.client.client import Client
from kvnode.client.reads.snapshot_download import save
from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.server.gateway.maintenance.snapshot_exports import EXPORTS_MAX
from tests.faults.disk.disk_faults import fill, small_disk, why_not
from tests.node.readers import pinning
from tests.support.clients import h2_client
from tests.support.servers.catch_up import fill as fill_log
from tests.support.servers.catch_up import generation, short_log_cluster
from tests.support.servers.cluster import serving
from tests.support.servers.node import Node
from tests.support.servers.process import anonymous_bytes, memory
from tests.support.waiting import wait_until

MIB = 1 << 20
SECONDS = 120
DATA_MIB = 8
NO_SPOOL = {"KVNODE_TEST_EXPORT_BYTES_PER_SECOND": "1"}  # exports wait for their clients
SHORT_STALL = {"KVNODE_TEST_EXPORT_STALL_SECONDS": "0.2"}
FLUSHING = ("--flush-interval", "100ms")
SLOW = pytest.mark.slow(seconds=3)
PHASES = pytest.mark.parametrize("env", [{}, NO_SPOOL], ids=["spooled", "reading"])


def put_mib(client: Client, prefix: bytes, count: int) -> None:
    for number in range(count):
        client.put(b"%s/%d" % (prefix, number), random.Random(number).randbytes(MIB))


@contextlib.contextmanager
def loaded(folder: Path, env: dict[str, str], *flags: str) -> Iterator[tuple[Node, Client]]:
    node = Node(folder / "node", "--gateways=1", *flags, env=env)
    node.start()
    try:
        with Client(node.endpoint, timeout=SECONDS) as client:
            put_mib(client, b"before", DATA_MIB)
            yield node, client
    finally:
        node.stop()
    node.fsck()


def gateway(node: Node) -> int:
    return next(pid for name, pid in node.process_ids().items() if name.startswith("gateway"))


def wait_unpinned(node: Node) -> None:
    wait_until(lambda: gateway(node) not in pinning(node), "the gateway's transactions end")


def spools(node: Node) -> list[int]:
    """Returns the sizes of the gateway's nameless files in the data directory."""
    sizes = []
    for fd in Path(f"/proc/{gateway(node)}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            if os.readlink(fd).startswith(str(node.data_dir)) and not fd.stat().st_nlink:
                sizes.append(fd.stat().st_size)
    return sizes


class FailedError(Exception):
    """A call ended with a status other than OK."""


class Paused:
    """A call whose client stops reading after 64 KiB. grpcio would read on in the background."""

    def __init__(self, node: Node, path: str, request: bytes = b"") -> None:
        self.http = h2_client.Client(node.port, ack_data=False)
        self.stream = self.http.open(f"/etcdserverpb.{path}")
        self.http.send(self.stream, h2_client.message(request), end=not path.startswith("Watch"))
        self.answer = self.http.answers[self.stream]
        self.http.until(lambda: self.answer.over or len(self.answer.data) > 60_000)
        if self.answer.over:
            self.close()
            raise FailedError(self.answer.text)

    def close(self) -> None:
        self.http.sock.close()


class Save(Paused):
    def __init__(self, node: Node) -> None:
        super().__init__(node, "Maintenance/Snapshot")

    def finish(self, path: Path) -> bytes:
        """Reads the rest, checks the checksum and the announced sizes, and returns the file."""
        with contextlib.closing(self):
            for stream in (None, self.stream):
                self.http.client.increment_flow_control_window(1 << 30, stream)
            self.http.until(lambda: self.answer.over)
        if self.answer.status != 0:
            raise FailedError(self.answer.text)
        parts = [rpcpb.SnapshotResponse.FromString(part) for part in self.answer.messages]
        save(parts, path)  # type: ignore[arg-type]
        remaining = path.stat().st_size - len(parts[-1].blob)
        for part in parts[:-1]:
            remaining -= len(part.blob)
            assert part.remaining_bytes == remaining
        return path.read_bytes()


def paused(node: Node, env: dict[str, str], path: Path) -> tuple[Save, bytes]:
    """Returns a download in the phase that `env` selects, and what it must deliver."""
    expected, download = Save(node).finish(path), Save(node)
    while (again := Save(node).finish(path)) != expected:  # the node made an entry of its own
        download.close()
        expected, download = again, Save(node)
    if env.items() >= NO_SPOOL.items():
        assert gateway(node) in pinning(node)
    else:
        wait_unpinned(node)
        assert spools(node)
    return download, expected


@pytest.mark.quick_cases(1)
@PHASES
def test_compaction_and_defragmentation(tmp_path: Path, env: dict[str, str]) -> None:
    with loaded(tmp_path, env) as (node, client):
        lease = client.grant(3600).id
        client.put(b"leased", b"1", lease=lease)
        client.user_add("ann")
        download, expected = paused(node, env, tmp_path / "a")
        client.revoke(lease)
        client.user_delete("ann")
        client.role_add("later")
        with Client(node.endpoint) as new_session:
            new_session.delete(b"before/", prefix=True)
        client.compact(client.put(b"after").header.revision, physical=True)
        # A defragmentation waits until the one before it has deleted its old generation.
        for _ in range(1 if env else 3):
            client.defragment(timeout=SECONDS)
        assert client.range(b"before/", prefix=True).count == 0
        assert download.finish(tmp_path / "b") == expected
        state = node.data_dir / "member" / "state"
        wait_until(lambda: len(list(state.glob("*/data.mdb"))) == 1, "old generations are deleted")
        wait_until(lambda: not spools(node), "the spool is closed")


@pytest.mark.quick_cases(1)
@PHASES
def test_growth_of_the_database(tmp_path: Path, env: dict[str, str]) -> None:
    small_map = env | {"KVNODE_TEST_MAP_BYTES": str(16 * MIB)}
    with loaded(tmp_path, small_map, *FLUSHING) as (node, client):
        download, expected = paused(node, env, tmp_path / "a")
        pids = node.process_ids()
        put_mib(client, b"during", 2 * DATA_MIB)
        (data,) = (node.data_dir / "member" / "state").glob("*/data.mdb")
        wait_until(lambda: data.stat().st_size > 24 * MIB, "the file outgrows the database")
        put_mib(client, b"after", 1)
        assert client.range(b"during/", prefix=True, count_only=True).count == 2 * DATA_MIB
        assert download.finish(tmp_path / "b") == expected
        assert node.process_ids() == pids


@SLOW
def test_an_outgrown_map_fails_only_the_save(tmp_path: Path) -> None:
    env = NO_SPOOL | {"KVNODE_TEST_MAP_BYTES_MAX": str(16 * MIB)}
    count = 4 * DATA_MIB
    with loaded(tmp_path, env, *FLUSHING, "--memtable-bytes=4MiB") as (node, client):
        download, _ = paused(node, NO_SPOOL, tmp_path / "a")
        pids = node.process_ids()
        with client.watch(b"during/", prefix=True, start_revision=1) as watch:
            put_mib(client, b"during", count)
            assert len(list(islice(watch, count))) == count
        assert len(client.range(b"during/", prefix=True).kvs) == count
        with pytest.raises(FailedError):
            download.finish(tmp_path / "b")
        download, expected = paused(node, NO_SPOOL, tmp_path / "c")
        assert download.finish(tmp_path / "d") == expected
        assert node.process_ids() == pids


@SLOW
@pytest.mark.parametrize("gib", [4, 32, 512])
def test_little_address_space(tmp_path: Path, gib: int) -> None:
    """The data comes from a machine without a limit. The quota asks for maps of 1 TiB."""
    with loaded(tmp_path, NO_SPOOL, "--quota-backend-bytes=128GiB") as (node, client):
        node.stop()
        node.argv[:0] = ["prlimit", f"--as={gib << 30}"]
        node.start()
        pids = node.process_ids()
        download, expected = paused(node, NO_SPOOL, tmp_path / "a")
        put_mib(client, b"during", 1)
        client.defragment(timeout=SECONDS)
        assert client.range(b"before/", prefix=True, count_only=True).count == DATA_MIB
        assert download.finish(tmp_path / "b") == expected
        assert node.process_ids() == pids


@pytest.mark.slow(seconds=10)
@PHASES
def test_a_snapshot_from_the_leader(tmp_path: Path, env: dict[str, str]) -> None:
    with serving(short_log_cluster(tmp_path / "cluster", **env)) as cluster:
        leader, follower = cluster.leader(), cluster.followers()[0]
        with Client(leader.endpoint, timeout=SECONDS) as client:
            put_mib(client, b"before", DATA_MIB)
            cluster.settle()
            download, expected = paused(follower, env, tmp_path / "a")
            before = generation(follower)
            follower.signal_processes(signal.SIGSTOP, "consensus")
            try:
                client.delete(b"before/", prefix=True)
                fill_log(leader)
                client.compact(client.put(b"after").header.revision, physical=True)
            finally:
                follower.kill_process("consensus")  # which loses the entries sent meanwhile
        wait_until(lambda: generation(follower) > before, "the snapshot is installed")
        with Client(follower.endpoint, timeout=SECONDS) as client:
            assert client.get(b"after") is not None
        assert download.finish(tmp_path / "b") == expected


@SLOW
@PHASES
def test_a_new_applier(tmp_path: Path, env: dict[str, str]) -> None:
    """The gateway has to reopen the same database, which only a complete spool survives."""
    with loaded(tmp_path, env) as (node, client):
        download, expected = paused(node, env, tmp_path / "a")
        node.kill_process("applier")
        client.put(b"after")
        if env:
            with pytest.raises(FailedError, match=r"reopen its database.*take it again"):
                download.finish(tmp_path / "b")
        else:
            assert download.finish(tmp_path / "b") == expected


@SLOW
def test_a_killed_gateway_pins_nothing(tmp_path: Path) -> None:
    with loaded(tmp_path, NO_SPOOL, *FLUSHING) as (node, client):
        download, _ = paused(node, NO_SPOOL, tmp_path / "a")
        dead = node.kill_process("gateway")
        download.close()

        def removed() -> bool:
            client.put(b"for the next flush")
            return dead not in pinning(node)

        wait_until(removed, "the dead reader is removed")


@SLOW
def test_unread_bytes_are_on_disk_until_the_client_leaves(tmp_path: Path) -> None:
    with loaded(tmp_path, {}) as (node, client):
        put_mib(client, b"more", DATA_MIB)
        download = Save(node)
        wait_unpinned(node)
        assert sum(spools(node)) > (2 * DATA_MIB - 5) * MIB
        download.close()
        wait_until(lambda: not spools(node), "the spool is closed")


@SLOW
def test_a_stalled_save_gives_way_only_to_a_new_one(tmp_path: Path) -> None:
    with loaded(tmp_path, SHORT_STALL) as (node, _):
        downloads = [Save(node) for _ in range(EXPORTS_MAX + 1)]
        files, errors = set(), []
        for number, download in enumerate(downloads):
            try:
                files.add(download.finish(tmp_path / str(number)))
            except FailedError as error:
                errors.append(str(error))
        assert len(files) == len(errors) == 1
        assert "the client stopped reading" in errors[0]


# --- a small disk -----------------------------------------------------------------------------


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    """128 MiB, of which a node reserves 16."""
    if reason := why_not("mount"):
        pytest.skip(reason)
    with small_disk(tmp_path, 128) as path:
        yield path


@pytest.mark.slow(seconds=20)
def test_a_save_needs_no_disk_space(tmp_path: Path, disk: Path) -> None:
    with loaded(disk, {}) as (node, _):
        expected = Save(node).finish(tmp_path / "a")
        wait_until(lambda: not spools(node), "the spool is closed")
        filler = fill(disk, 0)
        assert Save(node).finish(tmp_path / "b") == expected
        filler.unlink()


@SLOW
def test_a_spool_starts_when_space_returns(tmp_path: Path, disk: Path) -> None:
    with loaded(disk, {}) as (node, _):
        filler = fill(disk, 24 * MIB)
        download = Save(node)
        assert gateway(node) in pinning(node)
        filler.unlink()
        wait_unpinned(node)
        download.finish(tmp_path / "a")


@SLOW
def test_without_a_spool_a_stalled_save_ends(tmp_path: Path, disk: Path) -> None:
    with loaded(disk, SHORT_STALL) as (node, _):
        fill(disk, 30 * MIB)  # the spool would fit, but not into half of that
        with pytest.raises(FailedError, match="the client stopped reading"):
            download = Save(node)
            wait_unpinned(node)
            download.finish(tmp_path / "a")


@SLOW
def test_without_a_spool_a_save_ends_before_the_disk_is_full(tmp_path: Path, disk: Path) -> None:
    with loaded(disk, {}) as (node, _):
        fill(disk, 30 * MIB)
        download = Save(node)
        (disk / "other").write_bytes(bytes(20 * MIB))
        wait_unpinned(node)
        with pytest.raises(FailedError, match="disk is filling up"):
            download.finish(tmp_path / "a")


@SLOW
def test_a_full_disk_gets_the_spool_back(tmp_path: Path, disk: Path) -> None:
    with loaded(disk, {}) as (node, _):
        download, _ = paused(node, {}, tmp_path / "a")
        filler = fill(disk, 15 * MIB)
        wait_until(lambda: not spools(node), "the spool is closed")
        with pytest.raises(FailedError, match="disk is almost full"):
            download.finish(tmp_path / "b")
        filler.unlink()


# --- other long reads -------------------------------------------------------------------------


def test_other_paused_readers_pin_nothing(tmp_path: Path) -> None:
    everything = {"key": b"\0", "range_end": b"\0"}
    watch = rpcpb.WatchCreateRequest(start_revision=1, **everything)  # type: ignore[arg-type]
    with loaded(tmp_path, {}) as (node, client):
        lease = client.grant(3600).id
        for number in range(4):
            client.put(b"%d" % number * MIB, lease=lease)
        for path, request in (
            ("KV/Range", rpcpb.RangeRequest(**everything)),
            ("KV/RangeStream", rpcpb.RangeRequest(**everything)),
            ("KV/Txn", rpcpb.TxnRequest(success=[{"request_range": everything}])),
            ("Watch/Watch", rpcpb.WatchRequest(create_request=watch)),
            ("Lease/LeaseTimeToLive", rpcpb.LeaseTimeToLiveRequest(ID=lease, keys=True)),
        ):
            with contextlib.closing(Paused(node, path, request.SerializeToString())):
                wait_unpinned(node)


def test_finished_saves_keep_no_buffers(tmp_path: Path) -> None:
    """Each of these kept 2.7 MiB until a full garbage collection."""
    node = Node(tmp_path, "--gateways=1")
    with node, Client(f"http://{node.address}", 60) as client:
        client.put("large", bytes(700_000))
        gateway, sizes = [node.process_ids()["gateway-0"]], []
        for _ in range(15):
            assert [*client.snapshot()]
            sizes.append(memory(gateway).rss)
    assert max(sizes) - sizes[0] < 12 * MIB, sizes
    node.fsck()


@pytest.mark.slow(seconds=10)
@pytest.mark.parametrize("is_finished", [True, False], ids=["finished", "abandoned"])
def test_the_gateway_shrinks_after_a_snapshot(tmp_path: Path, is_finished: bool) -> None:
    with loaded(tmp_path, NO_SPOOL) as (node, _):
        node.stop()
        node.start()  # Now there is no memtable, whose flush would free memory too.
        pid = gateway(node)

        def bytes_below_peak() -> int:
            status = Path(f"/proc/{pid}/status").read_text()
            peak_kib, resident_kib = re.findall(r"Vm(?:HWM|RSS):\s+(\d+)", status)
            return (int(peak_kib) - int(resident_kib)) << 10

        before, download = memory([pid]).pss_anon, Save(node)
        wait_until(lambda: memory([pid]).pss_anon > before + DATA_MIB * MIB, "the buffers fill")
        if is_finished:
            download.finish(tmp_path / "snapshot")
        else:
            download.close()
        wait_until(lambda: bytes_below_peak() > 2 * MIB, "the gateway shrinks")


@SLOW
def test_concurrent_snapshots_leave_no_memory_behind(tmp_path: Path) -> None:
    """Each export has a thread. If that had an arena of malloc, the arena would keep its chunks."""
    with loaded(tmp_path, NO_SPOOL) as (node, _):
        allowed = anonymous_bytes(gateway(node)) + 4 * MIB
        for download in [Save(node) for _ in range(EXPORTS_MAX)]:
            download.finish(tmp_path / "snapshot")
        wait_until(lambda: anonymous_bytes(gateway(node)) < allowed, "the chunks are freed")
