"""Builds and runs the programs that send the load: go/, load.py, load.mjs and plain_sockets.py.

A program's last argument is a `Job` in JSON, plus `urls`. The scheme `nats:` selects NATS's client.
Connection n goes to URL n, round-robin. After the warm-up, and again after `seconds`, the program
prints three totals so far: its completed requests, the seconds, and its CPU seconds.
"""

import json
import shutil
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import cache
from pathlib import Path
from typing import NamedTuple

from bench.harness import other_build
from bench.harness.rows import ROOT
from tests.ecosystem import programs
from tests.support.servers.process import Server

HERE = Path(__file__).parent
BUILT = programs.BUILT / "native"
Command = list[str | Path]
Program = Callable[[Path | None], Command]
"""Takes a checkout of kvnode, and returns the command that uses its client. None means NATS."""


@dataclass(frozen=True)
class Job:
    """Each task of each connection sends one request at a time, and the keys take turns."""

    operation: str
    """`put`, `get` or `serializable get`. Go also has `fill`, which writes each key once."""
    connections: int = 1
    tasks: int = 1
    seconds: float = 0.0
    warm_up_seconds: float = 0.3
    keys: int = 10_000
    value_bytes: int = 256
    config: Mapping[str, object] | None = None
    """For Go: further fields of `kvnode.Config`."""


class Cost(NamedTuple):
    """Requests per second, and the CPU time per request in microseconds."""

    rate: float
    client_us: float
    members_us: float


def _go_build(output: Path, package: str, env: dict[str, str]) -> Path:
    compiler = programs.tool("go", "/usr/local/go/bin")
    argv = [compiler, "build", "-o", str(output), package]
    programs.build(argv, HERE / "go", {**programs.ENV, **env})
    return output


@cache
def nats_server() -> Path:
    """Builds the release of NATS that go/go.mod pins."""
    return _go_build(BUILT / "nats-server", "github.com/nats-io/nats-server/v2", {})


@cache
def go(checkout: Path | None) -> Command:
    """A workspace replaces the binding that go/go.mod names with that of `checkout`."""
    checkout = checkout or ROOT
    folder = BUILT / checkout.name
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "go.work").write_text(
        f'go 1.27.0\nuse "{HERE / "go"}"\nreplace kvnode => "{checkout / "bindings/go"}"\n'
    )
    return [_go_build(folder / "load", ".", {"GOWORK": str(folder / "go.work")})]


@cache
def python(checkout: Path | None) -> Command:
    if checkout is None:
        return [programs.python("nats"), HERE / "load.py"]
    interpreter = sys.executable if checkout == ROOT else other_build.python_of(checkout)
    return [interpreter, HERE / "load.py"]


@cache
def javascript(checkout: Path | None) -> Command:
    assert checkout is not None, "there is no program for NATS"
    folder = BUILT / checkout.name / "javascript"
    shutil.rmtree(folder, ignore_errors=True)
    package = programs.javascript_binding(folder, checkout / "bindings")
    return [programs.tool("node"), HERE / "load.mjs", package / "src/client.js"]


def plain_sockets(message_requests: int) -> Program:
    """This program needs no client, so it is the same for every checkout."""
    return lambda _: [sys.executable, HERE / "plain_sockets.py", str(message_requests)]


def arguments(job: Job, urls: Sequence[str]) -> list[str]:
    return [json.dumps(asdict(job) | {"urls": urls})]


def fill(
    urls: Sequence[str],
    tasks: int = 100,
    keys: int = Job.keys,
    config: Mapping[str, object] | None = None,
) -> None:
    """Writes each key once. In NATS, it creates their bucket first."""
    job = Job("fill", tasks=tasks, keys=keys, config=config)
    subprocess.run([*go(ROOT), *arguments(job, urls)], check=True)


def measure(command: Command, job: Job, urls: Sequence[str], members: Sequence[Server]) -> Cost:
    """Runs a job. Errors: RuntimeError if a request fails, or if none is answered."""
    with subprocess.Popen([*command, *arguments(job, urls)], stdout=subprocess.PIPE) as program:
        assert program.stdout is not None
        totals = [
            (*map(float, line.split()), sum(member.cpu_seconds() for member in members))
            for line in program.stdout
        ]
    if program.returncode:
        raise RuntimeError(f"{job} has failed on {urls[0]}")
    count, seconds, client_seconds, members_seconds = (
        end - start for start, end in zip(*totals, strict=True)
    )
    if not count:
        raise RuntimeError(f"{urls[0]} has answered no request of {job}")
    return Cost(count / seconds, 1e6 * client_seconds / count, 1e6 * members_seconds / count)
