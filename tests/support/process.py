"""A server under test: started, waited for, looked at in /proc, and ended by its process ids.

Role: what real etcd and a kvnode node have in common for tests and benchmarks.
Callers: support/etcd.py, support/node.py, bench/.

Invariants:
1. Only processes started here, and their descendants, are ever signalled, each by its id.
2. Every wait has a bound; `ready` is a line the server printed, not a guess or a sleep.
3. All output is drained, so no server ever blocks on a full pipe; the last lines go into errors.
"""

from __future__ import annotations

import contextlib
import os
import random
import signal
import socket
import subprocess
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from tests.support.warm import Warm

TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")
READY_SECONDS_MAX = 60.0
PORTS = (12_000, 32_000)
PORT_BLOCKS = range(10_000, PORTS[0], 100)
STOP_SECONDS_MAX = 20.0


class Memory(NamedTuple):
    """Resident bytes of all processes of a server. Pss counts shared pages once."""

    rss: int
    pss: int
    pss_anon: int


@dataclass
class Peak:
    """Highest memory seen so far, bytes over all processes."""

    rss: int = 0
    pss_anon: int = 0


_given: deque[int] = deque(maxlen=1000)
_block_reservation = contextlib.ExitStack()


def free_ports(count: int) -> list[int]:
    """Ports of loopback that nobody listened on a moment ago; all different, also from those of the
    calls before, whose servers may not have bound theirs yet.

    Below those that the system gives to connections: whoever connects again and again to a member
    that is down would else take its port one day, or be connected to itself.
    """
    with contextlib.ExitStack() as stack:
        found: list[int] = []
        while len(found) < count:
            port = random.randrange(*PORTS)
            if port in _given:
                continue
            sock = stack.enter_context(socket.socket())
            with contextlib.suppress(OSError):
                sock.bind(("127.0.0.1", port))
                found.append(port)
                _given.append(port)
        return found


def free_base_port(count: int) -> int:
    """Returns the first of `count` consecutive free ports on loopback.

    They are reserved until this process calls again, even while nothing listens on them: they lie
    outside the range of `free_ports`, and an abstract Unix socket keeps other processes off them.
    """
    assert count <= PORT_BLOCKS.step
    for base in random.sample(PORT_BLOCKS, len(PORT_BLOCKS)):
        _block_reservation.close()
        with contextlib.suppress(OSError):
            reservation = _block_reservation.enter_context(socket.socket(socket.AF_UNIX))
            reservation.bind(f"\0kvnode-test-ports-{base}")
            for port in range(base, base + count):
                with socket.socket() as sock:
                    sock.bind(("127.0.0.1", port))
            return base
    raise RuntimeError(f"no block of ports is free in {PORT_BLOCKS}")


def _stat(pid: int) -> list[str] | None:
    """The fields of /proc/PID/stat from the state on (index 0); None if it is gone."""
    try:
        text = Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return None
    return text[text.rindex(")") + 2 :].split()


def descendants(root: int) -> list[int]:
    """All live processes below `root`, parents first, zombies left out."""
    parents: dict[int, list[int]] = {}
    for name in os.listdir("/proc"):
        if name.isdigit() and (stat := _stat(int(name))) and stat[0] != "Z":
            parents.setdefault(int(stat[1]), []).append(int(name))
    found: list[int] = []
    todo = [root]
    while todo:
        below = parents.get(todo.pop(), [])
        found += below
        todo += below
    return found


def alive(pid: int) -> bool:
    """True while the process runs; a zombie doesn't."""
    stat = _stat(pid)
    return stat is not None and stat[0] != "Z"


def cpu_seconds(pid: int) -> float:
    """User and system time of one process (10 ms ticks); 0.0 if it is gone."""
    stat = _stat(pid)
    return (int(stat[11]) + int(stat[12])) / TICKS_PER_SECOND if stat else 0.0


def memory(pids: Sequence[int]) -> Memory:
    """Sums of smaps_rollup over the processes."""
    sums = {"Rss": 0, "Pss": 0, "Pss_Anon": 0}
    for pid in pids:
        for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()[1:]:
            name, _, rest = line.partition(":")
            if name in sums:
                sums[name] += int(rest.split()[0]) * 1024
    return Memory(sums["Rss"], sums["Pss"], sums["Pss_Anon"])


_servers: weakref.WeakSet[Server] = weakref.WeakSet()


def last_words(lines: int = 30, width: int = 300) -> Iterator[tuple[str, str]]:
    """Name and last output of each server that is still known: for the report of a failed test."""
    for server in sorted(_servers, key=lambda server: server.argv):
        if server.tail:
            said = [line[:width] for line in list(server.tail)[-lines:]]
            yield f"{server.name}: {' '.join(server.argv)[:width]}", "\n".join(said)


class Server:
    """One server: its process, the processes below it, and its output.

    `is_ready` looks at each line of output. `start` returns once it said yes; `ready_seconds` is
    the time from exec to that line.
    """

    name = "server"
    tls_url = ""    # a second client port with TLS, if a benchmark has added one

    def __init__(self, argv: Sequence[str], is_ready: Callable[[str], bool],
                 env: Mapping[str, str] | None = None) -> None:
        self.argv = list(argv)
        self.env = dict(os.environ) | dict(env or {})
        self.ready_seconds = 0.0
        self.tail: deque[str] = deque(maxlen=60)
        self._is_ready = is_ready
        self._process: subprocess.Popen[str] | Warm | None = None
        self._ready = threading.Event()
        self._reader: threading.Thread | None = None
        _servers.add(self)

    @property
    def pid(self) -> int:
        """Id of the process that was started."""
        assert self._process is not None, "not started"
        return self._process.pid

    def start(self, seconds_max: float = READY_SECONDS_MAX) -> None:
        """Starts it and waits for its ready line. RuntimeError with its output if that fails."""
        self.begin()
        if not self._ready.wait(seconds_max) or self.ready_seconds == 0.0:
            self.kill()
            raise RuntimeError(f"{self.name} did not become ready:\n" + "\n".join(self.tail))

    def begin(self) -> None:
        """Starts it without waiting: what is not ready before something else has happened."""
        assert self._process is None, "started already"
        self._ready.clear()
        self.tail.clear()
        begun = time.monotonic()
        self._process = self._launch()
        self._reader = threading.Thread(target=self._drain, args=(begun,), daemon=True)
        self._reader.start()

    def _launch(self) -> subprocess.Popen[str] | Warm:
        return subprocess.Popen(
            self.argv, env=self.env, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT, text=True, errors="replace", start_new_session=True,
        )

    def _drain(self, begun: float) -> None:
        assert self._process is not None and self._process.stdout is not None
        self.ready_seconds = 0.0
        with self._process.stdout as lines:
            for line in lines:
                self.tail.append(line.rstrip("\n"))
                if not self._ready.is_set() and self._is_ready(line):
                    self.ready_seconds = time.monotonic() - begun
                    self._ready.set()
        self._ready.set()

    def running(self) -> bool:
        """Whether it was started and its first process has not ended."""
        return self._process is not None and self._process.poll() is None

    def wait_end(self) -> int:
        """Waits until it ends by itself; its exit status."""
        assert self._process is not None, "not started"
        status = self._process.wait(READY_SECONDS_MAX)
        self._end([])
        return status

    def wait_line(self, text: str) -> None:
        """Waits until `text` stands in the last lines of output; AssertionError if it never does.
        """
        until = time.monotonic() + READY_SECONDS_MAX
        while not any(text in line for line in list(self.tail)):
            assert time.monotonic() < until, f"{text!r} was not said:\n" + "\n".join(self.tail)
            time.sleep(0.02)

    def pids(self) -> list[int]:
        """The process and all below it."""
        return [self.pid, *descendants(self.pid)]

    def cpu_seconds(self) -> float:
        """User and system time of all processes so far."""
        return sum(cpu_seconds(pid) for pid in self.pids())

    def memory(self) -> Memory:
        """Resident memory of all processes."""
        return memory(self.pids())

    @contextlib.contextmanager
    def watch_memory(self, seconds: float = 0.05) -> Iterator[Peak]:
        """The highest memory of the time inside, looked at every `seconds`."""
        peak = Peak()
        ended = threading.Event()

        def look() -> None:
            while True:
                with contextlib.suppress(OSError):
                    now = self.memory()
                    peak.pss_anon = max(peak.pss_anon, now.pss_anon)
                    peak.rss = max(peak.rss, now.rss)
                if ended.wait(seconds):
                    return

        thread = threading.Thread(target=look, daemon=True)
        thread.start()
        try:
            yield peak
        finally:
            ended.set()
            thread.join()

    def stop(self) -> float:
        """SIGTERM, then waits for the end; the seconds it took. Too long: SIGKILL and an error."""
        if self._process is None:
            return 0.0
        begun = time.monotonic()
        below = descendants(self.pid)
        self._process.send_signal(signal.SIGTERM)
        try:
            self._process.wait(STOP_SECONDS_MAX)
        except subprocess.TimeoutExpired:
            self.kill()
            raise RuntimeError(f"{self.name} ignored SIGTERM:\n" + "\n".join(self.tail)) from None
        took = time.monotonic() - begun
        self._end(below)
        return took

    def kill(self) -> None:
        """SIGKILL to every process of it, the first one first, and waits until all are gone."""
        if self._process is None:
            return
        below = descendants(self.pid)
        self._process.kill()
        for pid in below:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self._process.wait()
        self._end(below)

    def _end(self, below: Sequence[int]) -> None:
        """Waits for the descendants and the output; leftovers after a bound are an error."""
        deadline = time.monotonic() + STOP_SECONDS_MAX
        while left := [pid for pid in below if alive(pid)]:
            if time.monotonic() > deadline:
                for pid in left:
                    os.kill(pid, signal.SIGKILL)
                raise RuntimeError(f"{self.name} left processes behind: {left}")
            time.sleep(0.002)
        assert self._reader is not None
        self._reader.join(STOP_SECONDS_MAX)
        self._process = None

    def __enter__(self) -> Server:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()
