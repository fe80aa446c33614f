"""Checks that `kvnode dev` starts a cluster, reports its events, and leaves no process behind."""

import os
import re
import shlex
import signal
import subprocess
from pathlib import Path

import pytest

from kvnode.client.client import Client
from tests.support.servers.node import CLI, ROOT, Node
from tests.support.servers.process import Server, alive, free_base_port

WAIT_SECONDS = 60


class Dev(Server):
    """A `kvnode dev` process."""

    name = "kvnode dev"

    def __init__(self, folder: Path, *flags: str) -> None:
        argv = [*CLI, "dev", "--data-dir", str(folder), *flags]
        super().__init__(argv, lambda line: line.startswith("ready: "), {"PYTHONPATH": str(ROOT)})

    @property
    def rows(self) -> dict[str, list[str]]:
        """The printed table of members: name -> (etcd API, zmq, peers, pid)."""
        words = [line.split() for line in self.tail if re.match(r"  n\d  ", line)]
        return {row[0]: row[1:] for row in words}

    @property
    def endpoints(self) -> str:
        """The printed value of KVNODE_ENDPOINTS."""
        (line,) = [line for line in self.tail if "KVNODE_ENDPOINTS=" in line]
        return line.partition("=")[2]


@pytest.mark.slow(seconds=30)
def test_a_cluster_in_one_terminal(tmp_path: Path) -> None:
    folder, base = tmp_path / "dev.kvnode", free_base_port(24)
    made = Dev(folder, "--base-port", str(base))
    made.start()
    try:
        assert made.rows["n2"][:3] == [
            f"http://127.0.0.1:{base + 10}", f"tcp://127.0.0.1:{base + 13}",
            f"http://127.0.0.1:{base + 11}",
        ]  # fmt: skip
        with Client(made.endpoints, timeout=WAIT_SECONDS) as client:
            client.put("a", "1")
            assert len(client.member_list().members) == 3
        # Kill only the process that the user started.
        all_of_it = made.pids()
        assert len(all_of_it) == 1 + 3 * 4
        os.kill(made.pid, signal.SIGKILL)
        made._end(all_of_it)
        assert not any(map(alive, all_of_it))

        made = Dev(folder)
        made.start()
        assert made.rows["n3"][1] == f"tcp://127.0.0.1:{base + 23}"
        with Client(made.endpoints, timeout=WAIT_SECONDS) as client:
            found = client.get("a")
            assert found is not None and found.value == b"1"
            os.kill(int(made.rows["n2"][3]), signal.SIGKILL)
            made.wait_line("killed by signal 9; 2 of 3 members are left. To start it again")
            client.put("a", "2")
            # The printed command restarts the member.
            made.wait_line("serve --name=n2")
            (line,) = [line for line in made.tail if "serve --name=n2" in line]
            command = shlex.split(line.partition("| ")[2])
            back = Node(tmp_path / "unused")
            back.argv = [*CLI, *command[command.index("serve") :], "--log-format=console"]
            back.start()
            try:
                with Client(made.rows["n2"][1], timeout=WAIT_SECONDS) as second:
                    found = second.get("a")
                    assert found is not None and found.value == b"2"
            finally:
                back.stop()
        below = made.pids()[1:]
        assert len(below) == 2 * 4
        took = made.stop()
        print(f"\nready in {made.ready_seconds:.1f} s, stopped in {took:.1f} s")
        assert not any(map(alive, below))
    finally:
        made.kill()
    for name in ("n1", "n2", "n3"):
        done = subprocess.run(
            [*CLI, "verify", str(folder / name)], capture_output=True, text=True, env=made.env
        )
        assert done.returncode == 0, done.stderr


@pytest.mark.smoke
def test_a_member_that_does_not_start_takes_the_others_down(tmp_path: Path) -> None:
    base = free_base_port(24)
    folder = tmp_path / "d"
    (folder / "n2").mkdir(parents=True)
    # This directory belongs to a newer kvnode version, so the member cannot read it.
    (folder / "n2" / "member").mkdir()
    (folder / "n2" / "member" / "identity.json").write_text('{"format": 99, "version": "9"}')
    (folder / "dev.json").write_text(
        f'{{"format": 1, "nodes": 2, "base_port": {base}, "token": "t"}}'
    )
    done = subprocess.run(
        [*CLI, "dev", "--data-dir", str(folder)], capture_output=True, text=True,
        timeout=WAIT_SECONDS, env=os.environ | {"PYTHONPATH": str(ROOT)},
    )  # fmt: skip
    assert done.returncode == 1
    assert re.search(r"n2 \| .* fatal .*use that version", done.stderr)
    assert "n2 | exited with status 2 before the cluster was ready" in done.stderr
    assert "ready: " not in done.stdout
