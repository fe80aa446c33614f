"""Kills a node's processes while etcd's Go client uses it. See tests/ecosystem/go/resume.

The client writes and watches throughout, and its watches resume automatically. The events must
match the history, without gaps or duplicates. Every acknowledged write must be stored exactly once.
"""

import os
import random
import signal
import subprocess
import time
from pathlib import Path

import pytest

from tests.ecosystem import programs
from tests.faults.processes.kills import wait_restarted
from tests.support.servers.node import Node
from tests.support.servers.process import descendants

ROLES = ("gateway", "consensus", "applier")
WRITERS = 4
CHECK_EVERY = 20
ANSWER_SECONDS_MAX = 200


class Resume:
    """Drives the Go program, which prints one line for each command."""

    def __init__(self, endpoint: str) -> None:
        self.process = subprocess.Popen(
            [str(_program()), endpoint, str(WRITERS)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
        )
        assert self._line() == "ready"

    def _line(self) -> str:
        assert self.process.stdout is not None
        return self.process.stdout.readline().strip()

    def ask(self, command: str) -> dict[str, int]:
        """Sends a command and returns the numbers in the response. Fails if it reports an error."""
        assert self.process.stdin is not None
        self.process.stdin.write(f"{command}\n")
        self.process.stdin.flush()
        line = self._line()
        assert line.startswith("ok "), line or f"the program exited: {self.process.wait()}"
        words = line.removeprefix("ok ").split()
        return {name: int(value) for name, value in zip(words[::2], words[1::2], strict=False)}

    def end(self) -> None:
        """Kills the program if it is still running."""
        self.process.kill()
        self.process.wait()


def _program() -> Path:
    try:
        return programs.go("go", "resume")
    except programs.Missing as reason:
        pytest.skip(str(reason))


def kill_under_client(folder: Path, rounds: int, seed: int, node_share: float = 0.05) -> None:
    """Kills one process, or occasionally the whole node, `rounds` times while the client runs."""
    rng = random.Random(seed)
    _program()
    node = Node(folder / "data", "--flush-interval", "200ms")
    node.start()
    client = Resume(f"127.0.0.1:{node.port}")
    killed = dict.fromkeys((*ROLES, "node"), 0)
    longest: list[int] = []
    begun = time.monotonic()
    try:
        for number in range(rounds):
            client.ask(f"wait {rng.choice((1, 5, 30, 100))}")
            role = "node" if rng.random() < node_share else rng.choice(ROLES)
            killed[role] += 1
            if role == "node":
                below = descendants(node.pid)
                os.kill(node.pid, signal.SIGKILL)
                node.kill()
                assert below
                node.start()
            else:
                wait_restarted(node, role, node.kill_process(role))
            longest.append(client.ask("wait 1")["longest"])
            if number % CHECK_EVERY == CHECK_EVERY - 1:
                client.ask("check")
        figures = client.ask("end")
    except AssertionError as error:
        raise AssertionError(
            f"seed {seed}, killed {killed}: {error}\n" + "\n".join(node.tail)
        ) from None
    finally:
        client.end()
        node.stop()
    node.fsck()
    longest.sort()
    print(
        f"\nclientv3, seed {seed}: killed {killed} in {time.monotonic() - begun:.0f} s; "
        f"{figures['revision']} revisions, {figures['events']} events on 6 watches, all "
        f"correct; {figures['unsure']} writes abandoned; longest write around a kill: p50 "
        f"{longest[len(longest) // 2]} ms, max {longest[-1]} ms"
    )
    assert figures["events"] > 0


@pytest.mark.slow(seconds=20)
def test_clientv3_resumes_after_kills(tmp_path: Path) -> None:
    kill_under_client(tmp_path, rounds=20, seed=int(os.environ.get("KVNODE_SEED", 41)))


@pytest.mark.slow(seconds=160)
@pytest.mark.parametrize("seed", range(1, 11))
def test_clientv3_resumes_after_many_kills(tmp_path: Path, seed: int) -> None:
    seed = int(os.environ.get("KVNODE_SEED", seed))
    kill_under_client(tmp_path, rounds=100, seed=seed)
