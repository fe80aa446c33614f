"""Tests Rust's etcd-client with our own cases and with its upstream test suite."""

import os
import re
import subprocess
import time
from pathlib import Path

from tests.ecosystem import programs
from tests.ecosystem.suite import Result, add_result, need, run
from tests.ecosystem.targets import Target

NAME = "rust etcd-client 0.21.1"
LEFT_OUT = {
    "test_auth": "creates users that affect later tests",
    "test_role": "creates users that affect later tests",
    "test_user": "creates users that affect later tests",
    "test_move_leader": "needs a second member",
    "test_cluster": "adds members that do not exist",
}
_LINE = re.compile(r"^test (\w+) \.\.\. (ok|FAILED|ignored)$", re.MULTILINE)


def test_cases(server: Target) -> None:
    folder = need(programs.rust)
    run(NAME, server.name, [Path(str(folder)), server.endpoints], cases_min=16)


def test_own_tests(server: Target) -> None:
    folder = Path(str(need(programs.rust_own_tests)))
    result, begun, text = Result(f"{NAME}'s own tests", server.name), time.monotonic(), ""
    for program in ("client", "namespace"):
        done = subprocess.run(
            [
                folder / program,
                "--test-threads=1",
                *(word for name in LEFT_OUT for word in ("--skip", name)),
            ],
            env=os.environ | {"TEST_ENDPOINT": server.endpoints},
            capture_output=True,
            text=True,
            timeout=200,
        )
        text += done.stdout[-6000:]
        for name, verdict in _LINE.findall(done.stdout):
            if verdict == "ok":
                result.ok += 1
            elif verdict == "FAILED":
                result.failed.append(name)
    result.seconds = time.monotonic() - begun
    add_result(result)
    assert not result.failed, f"{result.line()}\n{text}"
    assert result.ok >= 19, text
