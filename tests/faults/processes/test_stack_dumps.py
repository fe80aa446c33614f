"""A process that crashes, stalls or is asked by a signal shows its stacks in the server log."""

import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from kvnode.base.limits import STALLED_SECONDS
from kvnode.client.client import Client
from kvnode.server.heartbeats import Heartbeats
from kvnode.server.supervisor.symbol_table import UNKNOWN, SymbolTable
from tests.support.paths import ROOT
from tests.support.servers.node import Node
from tests.support.servers.process import free_ports, send_signal
from tests.support.waiting import wait_until

STACKS = "the stacks of a thread"
SECRET = "a-secret-key"
EVENT_LOOP = "_10event_loop_"  # in the names of static functions that consensus and applier wait in

# A small supervisor, whose only child runs the expression in the first argument.
PROGRAM = """
import os, resource, select, sys, threading
from kvnode.config.node_config import Config
from kvnode.server.log_outputs import set_up_log
from kvnode.server.forked import ForkedProcess
from kvnode.server.supervisor.stack_log import StackLog
from tests.ext import crashes

def in_thread(function):
    thread = threading.Thread(target=function)
    thread.start()
    thread.join()

def without_descriptors(function):
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, 0))
    function()

def child_main():
    os.dup2(parents_input, 0)
    print(os.getpid(), flush=True)
    print("result", eval(sys.argv[1]))

resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
resource.setrlimit(resource.RLIMIT_STACK, (1 << 20, 1 << 20))  # It may be unlimited.
config = Config(log_format="console", log_outputs=("stdout",))
set_up_log(config)
stacks = StackLog.install(config)
parents_input = os.dup(0)
child = ForkedProcess(child_main, lambda: None)
while stacks in select.select([stacks, child.pidfd], [], [])[0]:
    stacks.log_waiting()
print("status", child.wait())
"""


@contextmanager
def child_running(expression: str) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, "-c", PROGRAM, expression]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, cwd=ROOT, stdin=pipe, stdout=pipe, text=True) as program:
        try:
            yield program
        finally:
            program.kill()


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("expression", "name", "frames"),
    [
        ("crashes.null_pointer()", "SIGSEGV", ["first:\n  write_to_null", "in child_main"]),
        ("crashes.null_function()", "SIGSEGV", ["null_function", "in child_main"]),
        ("crashes.stack_overflow()", "SIGSEGV", ["  recurse", "in child_main"]),
        ("in_thread(crashes.stack_overflow)", "SIGSEGV", ["  recurse", "threading.py"]),
        ("in_thread(crashes.double_free)", "SIGABRT", ["  free_twice", "threading.py"]),
        ("crashes.in_c_thread()", "SIGSEGV", ["  write_to_null"]),
        ("without_descriptors(crashes.null_pointer)", "SIGSEGV", ["  write_to_null"]),
        ("crashes.with_loader_locked()", "SIGSEGV", []),
    ],
)
def test_a_crash_is_logged_and_keeps_its_signal(
    expression: str, name: str, frames: list[str]
) -> None:
    with child_running(expression) as program:
        output, _ = program.communicate(timeout=60)
    for text in (f"signal={name}", f"status {-signal.Signals[name]}", *frames):
        assert text in output


def test_a_process_that_holds_the_gil_answers_and_its_system_call_continues() -> None:
    with child_running("crashes.wait_for_input()") as program:
        pid = int(program.stdout.readline())
        wait_until(lambda: ") S " in Path(f"/proc/{pid}/stat").read_text(), "it waits")
        os.kill(pid, signal.SIGUSR1)
        assert any("  read_input" in line for line in program.stdout)
        assert any("in child_main" in line for line in program.stdout)
        output, _ = program.communicate("x", timeout=60)
    assert output.endswith("result 1\nstatus 0\n")


def test_a_half_built_python_frame_stops_neither_the_process_nor_its_native_stacks() -> None:
    calls_from_c = "sum(map(lambda x: x, range(10**12)))"
    with ThreadPoolExecutor(1) as reader, child_running(calls_from_c) as program:
        pid = int(program.stdout.readline())
        reading = reader.submit(program.stdout.read)
        for _ in range(1000):
            os.kill(pid, signal.SIGUSR1)
            time.sleep(0.001)
        os.kill(pid, signal.SIGKILL)
        output = reading.result(timeout=60)
    assert output.endswith("status -9\n")
    assert any("libc.so" in dump for dump in output.split(STACKS)[-10:])


def test_a_binary_that_cannot_be_read_has_no_names() -> None:
    for path in ("/missing", __file__):
        assert SymbolTable(path).function_at(1) == UNKNOWN


# --- whole nodes ----------------------------------------------------------------------------------


class LoggedNode(Node):
    """A node that also writes its log to a file."""

    def __init__(self, folder: Path, *flags: str, **env: str) -> None:
        self.log = folder / "log"
        super().__init__(folder / "data", f"--log-outputs=stderr,{self.log}", *flags, env=env)

    def records(self, **wanted: object) -> list[dict[str, Any]]:
        *lines, _incomplete = self.log.read_text().split("\n")
        return [record for record in map(json.loads, lines) if wanted.items() <= record.items()]

    def wait_record(self, **wanted: object) -> dict[str, Any]:
        wait_until(lambda: self.records(**wanted), f"the log has {wanted}")
        return self.records(**wanted)[0]


def test_each_child_and_each_fatal_signal(tmp_path: Path) -> None:
    peer_url = f"https://127.0.0.1:{free_ports(1)[0]}"
    flags = f"--listen-peer-urls={peer_url}", f"--initial-advertise-peer-urls={peer_url}"
    with (
        LoggedNode(tmp_path, "--peer-auto-tls", *flags) as node,
        Client(node.endpoint, timeout=60) as client,
    ):
        for title, number in (
            ("applier", signal.SIGBUS),
            ("consensus", signal.SIGABRT),
            ("gateway-0", signal.SIGILL),
            ("relay", signal.SIGFPE),
            ("consensus", signal.SIGQUIT),
        ):
            client.put(SECRET, SECRET)
            pid = node.process_ids()[title]
            os.kill(pid, number)
            record = node.wait_record(msg=STACKS, process=title, thread=pid, signal=number.name)
            assert "in _run_child" in record["stacktrace"]
            node.wait_record(process=title, status=-number, signal=number.name)
        assert EVENT_LOOP in record["stacktrace"]
        wait_until(lambda: "wal_writer" in str(node.records(pid=pid)), "SIGQUIT shows all threads")
        assert client.get(SECRET).version == 5
    assert SECRET not in str(node.records(msg=STACKS))
    node.fsck()


def test_a_copier(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def copiers() -> list[int]:
        titles = {pid: Path(f"/proc/{pid}/cmdline").read_text() for pid in node.pids()}
        return [pid for pid, title in titles.items() if title.startswith("kvnode: copier")]

    with LoggedNode(tmp_path) as node, socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as link:
        monkeypatch.chdir(node.data_dir)  # The full path may be too long for a socket.
        link.connect("run/copier")
        wait_until(copiers, "a copier waits for its request")
        os.kill(copiers()[0], signal.SIGSEGV)
        assert "in start_copier" in node.wait_record(msg=STACKS, process="copier")["stacktrace"]
        node.wait_record(process="copier", status=-signal.SIGSEGV, signal="SIGSEGV")


@pytest.mark.smoke
@pytest.mark.parametrize("name", ["SIGSEGV", "SIGQUIT", "SIGUSR1"])
def test_a_signal_to_the_supervisor_shows_the_whole_node(tmp_path: Path, name: str) -> None:
    with LoggedNode(tmp_path) as node:
        children = node.process_ids()
        os.kill(node.pid, signal.Signals[name])
        record = node.wait_record(msg=STACKS, process="supervisor", signal=name)
        assert "supervisor.py" in record["stacktrace"] and "libc" in record["stacktrace"]
        for title, pid in children.items():
            node.wait_record(msg=STACKS, process=title, pid=pid)
        if name == "SIGUSR1":
            assert node.process_ids() == children
            os.kill(node.pid, signal.SIGTERM)
            assert node.wait_end() == 0
        else:
            assert node.wait_end() == -signal.Signals[name]


def test_a_stalled_process_is_asked_once_and_keeps_running(tmp_path: Path) -> None:
    with LoggedNode(tmp_path, KVNODE_TEST_HEARTBEAT_SPEED="10") as node:
        pid = node.process_ids()["consensus"]
        send_signal(pid, signal.SIGSTOP)
        node.wait_record(level="error", process="consensus")
        os.kill(pid, signal.SIGCONT)
        assert "in _run_child" in node.wait_record(msg=STACKS, thread=pid)["stacktrace"]
        node.wait_record(msg="a process makes progress again", process="consensus")
        assert node.process_ids()["consensus"] == pid
    stalls = [
        record for record in node.records(process="consensus") if "no progress" in record["msg"]
    ]
    assert len(node.records(msg=STACKS, thread=pid)) <= len(stalls)


# A node whose processes deadlock on SIGURG. Unlike stopped ones, they still run signal handlers.
DEADLOCKING_NODE = """
import runpy, signal, threading
signal.signal(signal.SIGURG, lambda *_: threading.Event().wait())
runpy.run_module("tests.support.servers.patched_node", run_name="__main__", alter_sys=True)
"""


def test_a_dump_is_no_progress_of_a_deadlocked_applier(tmp_path: Path) -> None:
    node = LoggedNode(tmp_path, KVNODE_TEST_HEARTBEAT_SPEED="10")
    node.argv[1:3] = ["-c", DEADLOCKING_NODE]
    with node:
        pid = node.process_ids()["applier"]
        os.kill(pid, signal.SIGURG)
        wait_until(lambda: "<lambda>" in str(node.records(thread=pid)), "the deadlock is logged")
        reports = node.records(process="applier", level="info")
        dumps = node.records(thread=pid)
        time.sleep(2 * STALLED_SECONDS / 10)
        os.kill(pid, signal.SIGKILL)
        assert node.records(process="applier", level="info") == reports
        assert node.records(thread=pid) == dumps


def test_a_stall_is_reported_only_when_it_begins() -> None:
    heartbeats = Heartbeats()
    heartbeats.beat("applier", blocked_seconds=2 * STALLED_SECONDS)
    assert heartbeats.report() == {"applier"}
    assert heartbeats.report() == set()


@pytest.mark.slow(seconds=30)
def test_no_request_fails_while_the_processes_dump_their_stacks(tmp_path: Path) -> None:
    done = threading.Event()

    def keep_asking() -> None:
        while not done.wait(0.005):
            for pid in children.values():
                os.kill(pid, signal.SIGUSR1)

    with Node(tmp_path / "data") as node:
        children = node.process_ids()
        asking = threading.Thread(target=keep_asking)
        asking.start()
        try:
            for endpoint in (node.endpoint, f"http://{node.address}"):
                with Client(endpoint, timeout=60) as client:
                    for version in range(1, 100):
                        client.put(endpoint, "v")
                        assert client.get(endpoint).version == version
                    client.defragment(timeout=60)
        finally:
            done.set()
            asking.join()
        assert node.process_ids() == children
    node.fsck()


def test_a_node_can_run_the_typed_modules_from_source(tmp_path: Path) -> None:
    node = LoggedNode(tmp_path, KVNODE_FROM_SOURCE="1")
    node.argv[1:3] = ["-m", "kvnode"]
    with node, Client(node.endpoint, timeout=60) as client:
        client.put("k", "v")
        pid = node.process_ids()["consensus"]
        os.kill(pid, signal.SIGUSR1)
        assert 'consensus.py", line' in node.wait_record(msg=STACKS, thread=pid)["stacktrace"]
