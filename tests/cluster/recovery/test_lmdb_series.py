"""What a member and the commands do with a file of LMDB's other release series."""

import subprocess
import time
from pathlib import Path
from urllib.request import urlopen

from tests.support.files.other_lmdb import OTHER, REFUSAL, convert, empty_database
from tests.support.metrics import values
from tests.support.servers.catch_up import fill, generation, short_log_cluster
from tests.support.servers.cluster import Cluster, serving
from tests.support.servers.node import CLI, Node
from tests.support.waiting import wait_until


def change_times(folder: Path) -> dict[Path, int]:
    return {path: path.lstat().st_ctime_ns for path in (folder, *folder.rglob("*"))}


def sent_bytes(node: Node) -> float:
    with urlopen(f"http://{node.address}/metrics", timeout=60) as page:
        samples = values(page.read().decode()).items()
    return sum(value for (name, _), value in samples if name.endswith("peer_sent_bytes_total"))


def test_the_lmdb_version_has_changed(tmp_path: Path) -> None:
    """A start and the commands name both series, and change nothing."""
    with serving(Cluster(tmp_path, 3)) as cluster:
        member = cluster.followers()[0]
        member.kill()
        (data,) = member.data_dir.glob("member/state/0*/data.mdb")
        own = data.read_bytes()
        convert(data, OTHER)
        before = change_times(member.data_dir)

        directory = f"--data-dir={member.data_dir}"
        save = *CLI, "snapshot", "save", str(tmp_path / "saved.db"), directory
        for command in (
            (*CLI, "verify", str(member.data_dir)),
            member.argv,
            (*member.argv, "--force-new-cluster"),
            save,
            (*save, "--salvage"),
            (*CLI, "defrag", directory),
        ):
            done = subprocess.run(command, capture_output=True, text=True, timeout=60)
            assert done.returncode != 0 and REFUSAL in done.stderr, command
            assert f"kvnode that is built with LMDB {OTHER}" in done.stderr
            assert "corrupt" not in done.stderr and "salvage" not in done.stderr
            assert change_times(member.data_dir) == before, command

        data.write_bytes(own)
        member.start()
    assert generation(member) == 1, "it needed no repair"


def test_a_member_refuses_such_a_snapshot_and_accepts_a_later_one(tmp_path: Path) -> None:
    start = tmp_path / "start"
    start.write_bytes(empty_database(OTHER))
    with serving(short_log_cluster(tmp_path, KVNODE_TEST_SNAPSHOT_START=str(start))) as cluster:
        member = cluster.followers()[0]
        member.kill()
        leader = cluster.leader()
        fill(leader)
        began = time.monotonic()
        member.begin()
        member.wait_line(REFUSAL)
        processes = member.process_ids()
        enough = sent_bytes(leader) + 2 * cluster.status(leader).dbSizeInUse
        wait_until(lambda: sent_bytes(leader) > enough, "further attempts")
        lines = list(member.tail)
        assert sum(REFUSAL in line for line in lines) <= 1 + (time.monotonic() - began) // 60
        assert not [line for line in lines if "corrupt" in line or "quarantine" in line]

        start.write_bytes(b"")
        wait_until(lambda: generation(member) > 1)
        assert member.process_ids() == processes
