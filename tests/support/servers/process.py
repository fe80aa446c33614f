"""Starts a server under test, waits for it, inspects it through /proc and stops it.

This is the code that real etcd and a kvnode node share in tests and benchmarks.
Callers: support/servers/etcd.py, support/servers/node.py, bench/.

Invariants:
1. Only processes started here and their descendants are signalled, always by pid.
2. Every wait has a timeout. A server is ready when it logs so, not after a sleep.
3. All output is drained, so a server never blocks on a full pipe. Errors include the last lines.
"""

import contextlib
import functools
import itertools
import os
import random
import re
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

from tests.support.servers.fork_server import PreloadedProcess

TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")
READY_SECONDS_MAX = 60.0
PORTS = range(12_000, 32_000, 800)
PORT_BLOCKS = range(10_000, PORTS[0], 100)
STOP_SECONDS_MAX = 20.0
GATEWAYS = int(os.environ.get("KVNODE_TEST_GATEWAYS") or 1)
"""A node's number of gateways, unless its test sets one. It never depends on the machine."""


class Memory(NamedTuple):
    """Resident bytes of all processes of a server. Pss counts shared pages once."""

    rss: int
    pss: int
    pss_anon: int
    pss_shmem: int


@dataclass
class Peak:
    """The peak memory use so far, in bytes, summed over all processes."""

    rss: int = 0
    pss_anon: int = 0
    unevictable: int = 0
    """Anonymous and shared memory. The OOM killer acts when this reaches a limit."""


_block_reservation = contextlib.ExitStack()


@functools.cache
def _own_ports(pid: int) -> Iterator[int]:
    """Reserves a block of ports for this process by an abstract socket, and cycles through it."""
    for base in random.SystemRandom().sample(PORTS, len(PORTS)):
        with socket.socket(socket.AF_UNIX) as reservation, contextlib.suppress(OSError):
            reservation.bind(f"\0kvnode-test-ports-{base}")
            reservation.detach()  # it stays open until the process exits
            # Odd ports are left for native listeners, whose default is the client port + 3.
            return itertools.cycle(range(base, base + PORTS.step, 2))
    raise RuntimeError("other test processes have reserved all ports")


def free_ports(count: int) -> list[int]:
    """Returns distinct loopback ports that were free a moment ago.

    No other test process gets them, and this one only after the rest of its block. All ports are
    below the ephemeral range. Otherwise a client that keeps reconnecting to a stopped member could
    eventually take that member's port or connect to itself.
    """
    found: list[int] = []
    while len(found) < count:
        port = next(_own_ports(os.getpid()))
        with socket.socket() as sock, contextlib.suppress(OSError):
            sock.bind(("127.0.0.1", port))
            found.append(port)
    return found


def move_ports(text: str, ports: Mapping[int, int]) -> str:
    """Replaces each `:PORT` that is a key of `ports`. Inserted numbers are not replaced again."""
    return re.sub(r"(?<=:)\d+", lambda found: str(ports.get(int(found[0]), found[0])), text)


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
    """Returns the fields of /proc/PID/stat from the state on, or None if the process is gone."""
    try:
        # Unbuffered bytes are faster, and `descendants` reads this for every process there is.
        with open(f"/proc/{pid}/stat", "rb", buffering=0) as file:
            text = file.read(4096).decode(errors="replace")
    except OSError:
        return None
    return text[text.rindex(")") + 2 :].split()


def _has_exited(stat: Sequence[str]) -> bool:
    """The state is that of the main thread. Other threads may still hold the files and locks."""
    state, threads = stat[0], int(stat[17])
    return state == "Z" and threads <= 1


def descendants(root: int) -> list[int]:
    """Returns the descendants of `root` that are alive, parents first."""
    parents: dict[int, list[int]] = {}
    for name in os.listdir("/proc"):
        if name.isdigit() and (stat := _stat(int(name))) and not _has_exited(stat):
            parents.setdefault(int(stat[1]), []).append(int(name))
    found: list[int] = []
    todo = [root]
    while todo:
        below = parents.get(todo.pop(), [])
        found += below
        todo += below
    return found


def alive(pid: int) -> bool:
    """Returns whether the process has a thread that has not exited."""
    stat = _stat(pid)
    return stat is not None and not _has_exited(stat)


def send_signal(pid: int, number: int) -> None:
    """Like os.kill, but SIGSTOP waits for its effect.

    The kernel hands it to one thread. Until that thread runs, the others may still serve requests.
    """
    os.kill(pid, number)
    deadline = time.monotonic() + 2  # the thread may be waiting for a disk
    while number == signal.SIGSTOP and time.monotonic() < deadline:
        if (stat := _stat(pid)) is None or stat[0] in "TtZ":
            return
        time.sleep(0.001)


def cpu_seconds(pid: int) -> float:
    """Returns a process's user plus system time (10 ms resolution), or 0.0 if it is gone."""
    stat = _stat(pid)
    return (int(stat[11]) + int(stat[12])) / TICKS_PER_SECOND if stat else 0.0


def memory(pids: Sequence[int]) -> Memory:
    """Sums smaps_rollup over the processes. One that has just exited counts as 0."""
    sums = {"Rss": 0, "Pss": 0, "Pss_Anon": 0, "Pss_Shmem": 0}
    for pid in pids:
        try:
            text = Path(f"/proc/{pid}/smaps_rollup").read_text()
        except FileNotFoundError, ProcessLookupError:
            continue
        for line in text.splitlines()[1:]:
            name, _, rest = line.partition(":")
            if name in sums:
                sums[name] += int(rest.split()[0]) * 1024
    return Memory(*sums.values())


def _status_bytes(pid: int, field: str) -> int:
    found = re.search(rf"{field}:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())
    if not found:
        raise ProcessLookupError(f"process {pid} has exited")
    return int(found[1]) << 10


def peak_bytes(pid: int) -> int:
    """Returns the most resident memory that a process has had so far."""
    return _status_bytes(pid, "VmHWM")


def anonymous_bytes(pid: int) -> int:
    """Returns a process's resident memory, without files and shared memory."""
    return _status_bytes(pid, "RssAnon")


def open_files(pid: int) -> set[str]:
    """Returns what a process's descriptors refer to, such as a path or `socket:[INODE]`."""
    found = set()
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            found.add(os.readlink(link))
    return found


_servers: weakref.WeakSet[Server] = weakref.WeakSet()


def recent_output(lines: int = 30, width: int = 300) -> Iterator[tuple[str, str]]:
    """Yields the name and recent output of each known server, for the report of a failed test."""
    for server in sorted(_servers, key=lambda server: server.argv):
        if server.tail:
            said = [line[:width] for line in list(server.tail)[-lines:]]
            yield f"{server.name}: {' '.join(server.argv)[:width]}", "\n".join(said)


class Server:
    """A server process with its descendants and its output.

    `start` returns once `is_ready` has accepted a line of output. `ready_seconds` is the time from
    launch to that line.
    """

    name = "server"

    def __init__(
        self,
        argv: Sequence[str],
        is_ready: Callable[[str], bool],
        env: Mapping[str, str] | None = None,
    ) -> None:
        self.argv = list(argv)
        self.env = dict(os.environ) | {"KVNODE_GATEWAYS": str(GATEWAYS)} | dict(env or {})
        self.env.pop("KVNODE_TEST_GATEWAYS", None)  # a node would warn about an unknown variable
        self.ready_seconds = 0.0
        self.tail: deque[str] = deque(maxlen=60)
        self._is_ready = is_ready
        self._process: subprocess.Popen[str] | PreloadedProcess | None = None
        self._ready = threading.Event()
        self._reader: threading.Thread | None = None
        _servers.add(self)

    @property
    def pid(self) -> int:
        """The id of the process that was started."""
        assert self._process is not None, "not started"
        return self._process.pid

    def flag(self, name: str) -> str:
        """Returns the word after `name` on the command line."""
        return self.argv[self.argv.index(name) + 1]

    def start(self, seconds_max: float = READY_SECONDS_MAX) -> None:
        """Starts the server and waits until it is ready, or raises RuntimeError with its output."""
        self.begin()
        if not self._ready.wait(seconds_max) or self.ready_seconds == 0.0:
            self.kill()
            raise RuntimeError(f"{self.name} did not become ready:\n" + "\n".join(self.tail))

    def begin(self) -> None:
        """Starts the server without waiting for it to become ready."""
        assert self._process is None, "already started"
        self._ready.clear()
        self.tail.clear()
        begun = time.monotonic()
        self._process = self._launch()
        self._reader = threading.Thread(target=self._drain, args=(begun,), daemon=True)
        self._reader.start()

    def _launch(self) -> subprocess.Popen[str] | PreloadedProcess:
        return subprocess.Popen(
            self.argv,
            env=self.env,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
            start_new_session=True,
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
        """Returns whether the server's main process is running."""
        return self._process is not None and self._process.poll() is None

    def wait_end(self) -> int:
        """Waits for the server to exit on its own and returns its exit status."""
        assert self._process is not None, "not started"
        status = self._process.wait(READY_SECONDS_MAX)
        self._end([])
        return status

    def wait_line(self, text: str) -> None:
        """Waits until `text` appears in the recent output. Raises AssertionError on timeout."""
        until = time.monotonic() + READY_SECONDS_MAX
        while not any(text in line for line in list(self.tail)):
            assert time.monotonic() < until, f"{text!r} was not logged:\n" + "\n".join(self.tail)
            time.sleep(0.02)

    def pids(self) -> list[int]:
        """Returns the ids of the main process and its descendants."""
        return [self.pid, *descendants(self.pid)]

    def cpu_seconds(self) -> float:
        """Returns the user plus system time of all processes so far."""
        return sum(cpu_seconds(pid) for pid in self.pids())

    def memory(self) -> Memory:
        """Returns the resident memory of all processes."""
        return memory(self.pids())

    @contextlib.contextmanager
    def watch_memory(self, seconds: float = 0.05) -> Iterator[Peak]:
        """Tracks peak memory use during the block, sampling every `seconds`."""
        peak = Peak()
        ended = threading.Event()

        def look() -> None:
            while True:
                with contextlib.suppress(OSError):
                    now = self.memory()
                    peak.pss_anon = max(peak.pss_anon, now.pss_anon)
                    peak.unevictable = max(peak.unevictable, now.pss_anon + now.pss_shmem)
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
        """Sends SIGTERM and returns the seconds until the server exited.

        On timeout, kills the server and raises RuntimeError.
        """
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
        """Sends SIGKILL to the main process, then to its descendants, and waits for all."""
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
        """Waits for the descendants to exit and the output to end. Raises if any survive."""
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
