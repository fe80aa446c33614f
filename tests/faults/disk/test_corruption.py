"""Both `kvnode verify` and the scrubber of a running node detect flipped bytes in the database."""

import re
import shutil
import signal
import subprocess
from pathlib import Path

import pytest

from kvnode.base.codes import Code
from kvnode.base.errors import KvnodeError, RequestError
from kvnode.client.client import Client
from tests.support.faults.corruption import (
    KEYS,
    crash_applier,
    database_file,
    disarm,
    flip,
    flip_value,
    load,
)
from tests.support.files.live_database import SHARED
from tests.support.servers.node import CLI, Node
from tests.support.servers.node_storage import first_in_log
from tests.support.waiting import wait_until

SCRUB_SECONDS = 2.0


@pytest.mark.slow(seconds=20)
def test_verify_finds_a_flipped_byte(tmp_path: Path) -> None:
    node = Node(tmp_path / "data")
    node.start()
    load(node)
    node.stop()
    node.fsck()
    intact = database_file(node).read_bytes()
    for number in range(0, KEYS, KEYS // 5):
        flip_value(database_file(node), number)
        done = subprocess.run(
            [*CLI, "verify", str(node.data_dir)], capture_output=True, text=True, env=node.env
        )
        assert done.returncode == 1, f"key {number}: {done.stdout}"
        assert "corrupt" in done.stderr and "key/" in done.stderr, done.stderr
        # Otherwise the next round would pass by finding this byte again.
        database_file(node).write_bytes(intact)
        node.fsck()


@pytest.mark.smoke
def test_scrubber_finds_a_flipped_byte(tmp_path: Path) -> None:
    node = Node(
        tmp_path / "data",
        "--scrub-period",
        f"{SCRUB_SECONDS:g}s",
        "--flush-interval",
        "100ms",
        env=SHARED,
    )
    node.start()
    load(node)
    with Client(node.endpoint) as client:
        assert not client.status().errors
        flip(node, 9)
        wait_until(lambda: client.status().errors, "the scrubber finds the corruption")
        # No other member has an intact copy. Like etcd, the node refuses writes until an operator
        # clears the alarm.
        wait_until(lambda: any("alarm:CORRUPT" in text for text in client.status().errors))
        with pytest.raises(RequestError) as refused:
            client.put(b"k", b"v")
        assert refused.value.code == Code.CORRUPT
        disarm(node)
        client.put(b"k", b"v")
        errors = client.status().errors
    output = "\n".join(node.tail)
    node.stop()
    assert "damaged" in errors[0]
    assert "stored data is corrupt" in output and "restore" in output and "CRC" in output


@pytest.mark.slow(seconds=5)
def test_a_corrupt_role_grants_nothing_before_the_scrubber_arrives(tmp_path: Path) -> None:
    node = Node(tmp_path, "--scrub-period=0", "--bcrypt-cost=4")
    with node, Client(node.endpoint, timeout=60) as client:
        client.put("/secret", "v")
        for name in "root", "guest":
            client.user_add(name, "password")
            client.role_add(name)
            client.user_grant_role(name, name)
        client.role_grant_permission("guest", "READ", "/public/", prefix=True)
        client.auth_enable()
        with Client(node.endpoint, timeout=60, user="guest", password="password") as guest:
            guest.range("/public/a")
    path = database_file(node)
    path.write_bytes(path.read_bytes().replace(b"/public0", b"/tublic0"))  # one bit
    with pytest.raises(AssertionError, match="tree auth has a wrong CRC"):
        node.fsck()
    with (
        node,
        pytest.raises(KvnodeError),
        Client(node.endpoint, user="guest", password="password") as client,
    ):
        client.range("/secret")
    node.wait_line("tree auth has a wrong CRC")


def test_a_single_node_survives_three_crashes_and_warns(tmp_path: Path) -> None:
    with Node(tmp_path / "data") as node:
        crash_applier(node, signal.SIGSEGV, signal.SIGBUS, signal.SIGABRT)
        node.wait_line("the database may be corrupt")
        load(node)


@pytest.mark.smoke
def test_verify_accepts_a_trimmed_wal(tmp_path: Path) -> None:
    """A WAL is still valid after a flush has allowed its oldest segments to be deleted."""
    node = Node(tmp_path / "data", "--wal-segment-bytes", "64KiB", "--flush-interval", "50ms")
    node.start()
    load(node)
    with Client(node.endpoint) as client:

        def put_and_check() -> bool:
            client.put(b"large", b"v" * 60_000)
            return first_in_log(node) > 1

        wait_until(put_and_check, "the oldest segment is deleted", pause=0.06)
    node.stop()
    report = node.fsck()
    assert "entries 1 to" not in report, report
    done = subprocess.run(
        [*CLI, "wal", "verify", str(node.data_dir)], capture_output=True, text=True, env=node.env
    )
    assert done.returncode == 0, done.stderr


@pytest.mark.slow(seconds=20)
def test_a_database_from_before_the_wal_is_refused(tmp_path: Path) -> None:
    """Someone puts back an old copy of the database, and the WAL lacks the entries after it."""
    node = Node(tmp_path / "data", "--wal-segment-bytes", "64KiB", "--flush-interval", "50ms")
    state = node.data_dir / "member" / "state"
    with node:
        first_segment = min((node.data_dir / "member" / "wal").glob("0*"))
    shutil.copytree(state, tmp_path / "copy")
    with node, Client(node.endpoint) as client:
        wait_until(lambda: client.put(b"large", b"v" * 60_000) and not first_segment.exists())
    shutil.rmtree(state)
    shutil.copytree(tmp_path / "copy", state)
    problem = r"the WAL begins at index \d+, but the store ends at"
    explanation = rf"{problem} .* an old copy.* --salvage"
    with pytest.raises(RuntimeError, match=explanation):
        node.start()
    verified = subprocess.run(
        [*CLI, "verify", str(node.data_dir)], capture_output=True, text=True, env=node.env
    )
    assert verified.returncode == 1 and re.search(explanation, verified.stderr), verified
