"""Disk errors in the WAL and the database: EIO, a full disk and a frozen disk.

After a failed WAL fsync, the node acknowledges nothing more and exits with a message. On a full
disk it refuses writes, serves reads, and recovers automatically when space is available.
"""

import os
import subprocess
import threading
import time
from pathlib import Path

import pytest

from kvnode.base.codes import Code
from kvnode.base.errors import KvnodeError, RequestError
from kvnode.client.client import Client
from tests.faults.disk.disk_faults import Injector, fill, small_disk, why_not
from tests.faults.power.cut_disk import CutDisk, available
from tests.support.servers.node import Node
from tests.support.servers.node_storage import put_within
from tests.support.waiting import wait_until

MIB = 1 << 20


class SerialWriter(threading.Thread):
    """Sends one put at a time and records the wall-clock time of each request and response."""

    def __init__(self, endpoint: str, timeout: float = 30) -> None:
        super().__init__(daemon=True)
        self.endpoint = endpoint
        self.timeout = timeout
        self.sent: list[float] = []
        self.answered: list[float] = []
        self.error = ""
        self.ending = threading.Event()

    def run(self) -> None:
        with Client(self.endpoint, timeout=self.timeout) as client:
            while not self.ending.is_set():
                begun = time.time()
                try:
                    client.put(b"lone/%d" % len(self.sent), b"v" * 100)
                except KvnodeError as error:
                    self.error = str(error)
                    return
                self.sent.append(begun)
                self.answered.append(time.time())

    def acknowledged_after(self, moment: float) -> int:
        """Returns the number of acknowledged writes that were sent after `moment`."""
        return sum(begun > moment for begun in self.sent)


def wait_end(node: Node, seconds: float) -> tuple[int, float]:
    """Waits for the node to exit. Returns its exit status and the seconds waited."""
    begun = time.monotonic()
    status = node._process.wait(seconds) if node._process is not None else 0
    took = time.monotonic() - begun
    node.kill()
    return status, took


def inject(
    tmp_path: Path, role: str, call: str, error: str
) -> tuple[Node, SerialWriter, float, int]:
    """Makes `call` fail in one process. Returns (node, writer, time of error, exit status)."""
    node = Node(tmp_path / "data", "--flush-interval", "200ms")
    node.start()
    member = tmp_path / "data" / "member"
    if role == "consensus":
        paths = list((member / "wal").iterdir())
    else:
        paths = [member / "state" / "00000001" / "data.mdb"]
    pid = node.process_ids()[role]
    writer = SerialWriter(node.endpoint)
    writer.start()
    wait_until(lambda: len(writer.answered) > 100, "a hundred puts")
    injector = Injector(pid, paths, call, error, tmp_path / "strace.log")
    try:
        wait_until(lambda: injector.injected_at, "the error")
        moment = injector.injected_at
        if role == "consensus":
            status, _ = wait_end(node, 60)
        else:
            wait_until(lambda: node.process_ids().get(role, pid) != pid, "another applier")
            status = 0
    finally:
        injector.close()
    return node, writer, moment, status


@pytest.mark.parametrize(
    ("call", "error"),
    [
        ("fdatasync", "EIO"),
        pytest.param("pwritev", "EIO", marks=pytest.mark.slow),
        pytest.param("pwritev", "ENOSPC", marks=pytest.mark.slow),
    ],
)
def test_wal_errors_are_fatal(tmp_path: Path, call: str, error: str) -> None:
    if reason := why_not("strace"):
        print(f"skipped: {reason}")
        pytest.skip(reason)
    node, writer, moment, status = inject(tmp_path, "consensus", call, error)
    writer.ending.set()
    output = "\n".join(node.tail)
    assert status == 1, output
    assert "can't be written" in output and "The node must stop: check the disk" in output
    node.start()
    writer.join(30)
    after = writer.acknowledged_after(moment)
    print(f"\n{error} from {call} of the log: {len(writer.answered)} acknowledged, {after} late")
    assert after <= 1, "more than the one retried write was acknowledged after the error"
    with Client(node.endpoint) as client:
        found = client.range(b"lone/", prefix=True, count_only=True).count
    node.stop()
    node.fsck()
    assert found >= len(writer.answered)


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize(
    ("call", "error"),
    [("fdatasync,msync,fsync,sync_file_range", "EIO"), ("pwrite64,pwritev,write,writev", "ENOSPC")],
)
def test_map_errors_restart_the_applier(tmp_path: Path, call: str, error: str) -> None:
    """The WAL has every write, so a new applier applies what the database lacks."""
    if reason := why_not("strace"):
        print(f"skipped: {reason}")
        pytest.skip(reason)
    node, writer, moment, _ = inject(tmp_path, "applier", call, error)
    wait_until(lambda: len(writer.answered) and writer.answered[-1] > moment + 0.5, "writes again")
    writer.ending.set()
    writer.join(10)
    with Client(node.endpoint) as client:
        found = client.range(b"lone/", prefix=True, count_only=True).count
    stall = max(
        after - before for before, after in zip(writer.answered, writer.answered[1:], strict=False)
    )
    output = "\n".join(node.tail)
    node.stop()
    node.fsck()
    print(
        f"\n{error} from {call.split(',')[0]} of the database: "
        f"{len(writer.answered)} acknowledged, "
        f"{found} found, longest stall {stall * 1000:.0f} ms"
    )
    assert not writer.error, writer.error
    assert found == len(writer.answered)
    assert "applier" in output and ("lmdb" in output or "flushing" in output), output


def put_until_refused(client: Client, size: int, name: bytes) -> tuple[int, Exception | None]:
    for number in range(5000):
        try:
            client.put(b"%s/%d" % (name, number), os.urandom(size))
        except KvnodeError as error:
            return number, error
    return 5000, None


def test_full_disk_refuses_and_recovers(tmp_path: Path) -> None:
    if reason := why_not("mount"):
        print(f"skipped: {reason}")
        pytest.skip(reason)
    with small_disk(tmp_path) as disk:
        node = Node(disk / "data", "--wal-segment-bytes", "1MiB")
        node.start()
        pids = node.process_ids()
        client = Client(node.endpoint, timeout=30)
        client.put(b"first", b"there")
        filler = fill(disk, 16 * MIB)
        number, error = put_until_refused(client, 60_000, b"full")
        assert isinstance(error, RequestError) and error.code == Code.NO_SPACE, error
        assert client.get(b"first").value == b"there"
        assert client.get(b"full/%d" % (number - 1)) is not None
        wait_until(lambda: "almost full" in "".join(client.status().errors), "the status")
        node.wait_line("almost full")
        client.delete(b"full/0")
        filler.unlink()
        put_within(client, 60)
        wait_until(lambda: not client.status().errors, "the all-clear")
        assert node.process_ids() == pids
        node.stop()
        node.fsck()
        print(f"\nfull disk: {number} puts, then NO_SPACE; reads and deletes served; recovered")


def test_disk_that_fills_up_at_once(tmp_path: Path) -> None:
    """Another program fills the disk. Logged entries wait for space and none is lost."""
    if reason := why_not("mount"):
        print(f"skipped: {reason}")
        pytest.skip(reason)
    with small_disk(tmp_path) as disk:
        node = Node(disk / "data", "--wal-segment-bytes", "4MiB", "--flush-interval", "200ms")
        node.start()
        writer = SerialWriter(node.endpoint, timeout=20)
        writer.start()
        wait_until(lambda: len(writer.answered) > 100, "a hundred puts")
        filler = fill(disk, 0)
        client = Client(node.endpoint, timeout=30, session=False)
        wait_until(lambda: writer.error or "almost full" in "".join(node.tail), "the refusal")
        time.sleep(0.5)
        assert client.get(b"lone/0", serializable=True) is not None
        node.kill_process("applier")
        filler.unlink()
        client = Client(node.endpoint, timeout=30)
        put_within(client, 60)
        acknowledged = len(writer.answered)  # the writer is still running
        found = client.range(b"lone/", prefix=True, count_only=True).count
        node.stop()
        node.fsck()
        print(f"\ndisk filled to the last byte: {acknowledged} acknowledged, {found} found")
        assert found >= acknowledged


def test_frozen_disk(tmp_path: Path) -> None:
    """Nothing is acknowledged while the disk is frozen, and writes resume afterwards.

    The sleep is the fault itself, not a synchronisation.
    """
    if reason := why_not("fsfreeze") or available(tmp_path):
        print(f"skipped: {reason}")
        pytest.skip(reason)
    disk = CutDisk(tmp_path / "frozen", 160)
    disk.mount()
    node = Node(disk.path / "data", "--wal-segment-bytes", "4MiB")
    try:
        node.start()
        writer = SerialWriter(node.endpoint, timeout=30)
        writer.start()
        wait_until(lambda: len(writer.answered) > 50, "fifty puts")
        subprocess.run(["fsfreeze", "-f", str(disk.path)], check=True)
        try:
            frozen = time.time()
            time.sleep(2.5)
            output = "\n".join(node.tail)
            acknowledged = writer.acknowledged_after(frozen)
        finally:
            subprocess.run(["fsfreeze", "-u", str(disk.path)], check=True)
        thawed = time.time()
        wait_until(lambda: writer.answered[-1] > thawed + 0.1, "writes again")
        wait_until(lambda: "acknowledged again" in "\n".join(node.tail), "the all-clear")
        writer.ending.set()
        writer.join(10)
        took = min(t for t in writer.answered if t > thawed) - thawed
        print(
            f"\nfrozen for 2.5 s: acknowledged meanwhile {acknowledged}, "
            f"first put after the thaw in {took * 1000:.0f} ms"
        )
        assert acknowledged == 0 and not writer.error
        assert "nothing was acknowledged for 1 s" in output and "may be stalled" in output, output
        assert "acknowledged again" in "\n".join(node.tail)
        node.stop()
        node.fsck()
    finally:
        node.kill()
        disk.close()
