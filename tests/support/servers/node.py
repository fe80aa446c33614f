"""A kvnode node for tests and benchmarks: real processes on free loopback ports.

It runs `kvnode serve` through tests.support.servers.patched_node, on a data directory that the test
supplies. Every fixture should end with `fsck`, which runs `kvnode verify`.
"""

import contextlib
import io
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from kvnode.base.limits import MIB
from kvnode.cli.commands.verify import verify
from kvnode.config.memory_plan import GATEWAY_BYTES
from tests.support.paths import ROOT
from tests.support.servers.fork_server import PreloadedProcess
from tests.support.servers.patched_node import needs_source
from tests.support.servers.process import GATEWAYS, Server, descendants, free_ports, send_signal

CLI = [sys.executable, "-m", "tests.support.servers.patched_node"]
SMALL_LOG = {"KVNODE_WAL_SEGMENT_BYTES": "4MiB"}
ROLES = ("gateway", "consensus", "applier")


def small_memory_limit(gateways: int = GATEWAYS) -> int:
    """Returns a limit in bytes that leaves the same buffers as 160 MiB do with one gateway."""
    return 160 * MIB + (gateways - 1) * GATEWAY_BYTES


def _is_ready(line: str) -> bool:
    """Returns whether this is the "ready" log line, in JSON or in text format."""
    text = line.strip()
    if text.startswith("{"):
        try:
            record = json.loads(text)
        except ValueError:
            return False
        return record.get("msg", record.get("event")) == "ready"
    return text.endswith("ready to serve client requests")


class Node(Server):
    """A single node. It can be restarted on the same directory after a stop or kill."""

    name = "kvnode"
    quick = False  # use a small WAL, and fork from a process that has preloaded the code

    def __init__(
        self,
        data_dir: Path,
        *flags: str,
        env: Mapping[str, str] | None = None,
        host: str = "127.0.0.1",
        prefix: Sequence[str] = (),
    ) -> None:
        """The node listens on `host`. `prefix` precedes its command, as in `ip netns exec`."""
        self.data_dir = data_dir
        self.port, self.zmq_port = free_ports(2)
        self.address = f"{host}:{self.port}"
        self.endpoint = f"tcp://{host}:{self.zmq_port}"
        super().__init__(
            [
                *prefix,
                *CLI,
                "serve",
                "--data-dir",
                str(data_dir),
                "--listen-client-urls",
                f"http://{self.address}",
                "--listen-zmq-urls",
                self.endpoint,
                *(() if host == "127.0.0.1" else ("--zmq-insecure",)),
                *flags,
            ],
            _is_ready,
            {"PYTHONPATH": str(ROOT), **(SMALL_LOG if self.quick else {}), **(env or {})},
        )

    def _launch(self) -> subprocess.Popen[str] | PreloadedProcess:
        loads_other_code = "LD_PRELOAD" in self.env or needs_source(self.env)
        if self.quick and self.argv[: len(CLI)] == CLI and not loads_other_code:
            return PreloadedProcess(self.argv[len(CLI) :], self.env)
        return super()._launch()

    def process_ids(self) -> dict[str, int]:
        """Maps each role in the process titles (gateway-0, consensus, applier) to its pid."""
        named = {}
        for pid in descendants(self.pid):
            try:
                title = Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode()
            except OSError:
                continue  # the process has exited
            words = title.split()
            if len(words) > 1 and words[0] == "kvnode:" and words[1].startswith((*ROLES, "relay")):
                named[words[1]] = pid
        return named

    def gateway_pids(self) -> list[int]:
        return sorted(pid for name, pid in self.process_ids().items() if name.startswith("gateway"))

    def kill_process(self, role: str) -> int:
        """Sends SIGKILL to the first process whose title starts with `role`. Returns its pid."""
        pid = next(pid for name, pid in self.process_ids().items() if name.startswith(role))
        os.kill(pid, signal.SIGKILL)
        return pid

    def signal_processes(self, number: int, role: str) -> None:
        """Sends a signal to all of the node's processes that have this role."""
        for name, pid in self.process_ids().items():
            if name.startswith(role):
                send_signal(pid, number)

    @contextlib.contextmanager
    def only_gateway(self, number: int) -> Iterator[None]:
        """Stops the other gateways during the block, so that this one gets all new connections."""
        self.signal_processes(signal.SIGSTOP, "gateway")
        os.kill(self.process_ids()[f"gateway-{number}"], signal.SIGCONT)
        try:
            yield
        finally:
            self.signal_processes(signal.SIGCONT, "gateway")

    def fsck(self) -> str:
        """Runs `kvnode verify` on a stopped node. Returns its output or raises AssertionError.

        It runs in-process, because a subprocess would cost 0.4 s hundreds of times in a test run.
        """
        said = io.TextIOWrapper(io.BytesIO(), write_through=True)
        with contextlib.redirect_stdout(said), contextlib.redirect_stderr(said):
            status = verify("verify", [str(self.data_dir)])
        text = said.buffer.getvalue().decode()  # type: ignore[attr-defined]
        assert status == 0, f"kvnode verify: {status}\n{text}"
        return text
