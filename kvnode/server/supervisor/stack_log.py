"""Logs the stacks of processes that crash, stall, or get SIGQUIT or SIGUSR1.

A signal handler can't look up names or use `logging`. So it sends a raw dump to a socket that all
processes share (server/stack_dumps), and the supervisor logs one record for each thread.

The supervisor can't do that while it handles such a signal itself. Its handler runs this module as
a program instead, the *reporter*. The reporter also asks the supervisor's children for their
stacks, so one signal shows the whole node.
"""

import gc
import json
import logging
import os
import re
import select
import signal
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from pathlib import Path

from kvnode import __version__
from kvnode.base.system import utf8_mode
from kvnode.base.system.thread_activity import share_dump_time
from kvnode.config.node_config import Config
from kvnode.server import stack_dumps
from kvnode.server.log_outputs import set_up_log
from kvnode.server.supervisor.symbol_table import SymbolTable

log = logging.getLogger("supervisor")

REQUEST_SIGNAL = signal.SIGUSR1
"""Makes a process send the stacks of its threads, and continue."""

QUIET_SECONDS = 0.5  # the reporter exits when no dump has arrived for this long
DUMPS_PER_TURN = 64  # so that a stream of dumps can't keep the supervisor from its other work

_HEAD = re.compile(r"dump (?P<title>\S+) (?P<pid>\d+) (?P<thread>\d+) (?P<signal>\d+)\n")
_NATIVE_FRAME = re.compile(r"^frame ([0-9a-f]+) (.+)", re.MULTILINE)
_PYTHON_FRAME = re.compile(r"^  File .+", re.MULTILINE)


def signal_name(number: int) -> str:
    """Returns a name such as SIGSEGV. Most real-time signals have only their number."""
    try:
        return signal.Signals(number).name
    except ValueError:
        return str(number)


class StackLog:
    """Reads the dumps of all processes from `receiver`."""

    def __init__(self, receiver: socket.socket) -> None:
        self._receiver = receiver

    @classmethod
    def install(cls, config: Config) -> StackLog:
        """Installs the signal handlers in this process, and in all that it forks later."""
        sender, receiver = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        log_format = "json" if config.log_json else "console"
        settings = json.dumps([log_format, config.log_level, *config.log_outputs])
        # -P keeps Python from importing modules from the current directory.
        reporter = [*utf8_mode.PYTHON, "-P", "-m", __name__, settings]
        stack_dumps.install(sender.detach(), receiver.fileno(), reporter, share_dump_time())
        return cls(receiver)

    def fileno(self) -> int:
        """Returns the descriptor that is readable while dumps are waiting."""
        return self._receiver.fileno()

    def log_waiting(self) -> None:
        """Logs the dumps that have arrived. Blocking: reads the binaries that they name."""
        table_of = cache(SymbolTable)
        function_at = cache(lambda binary, address: table_of(binary).function_at(address))
        with suppress(BlockingIOError):
            for _ in range(DUMPS_PER_TURN):
                dump = self._receiver.recv(stack_dumps.DUMP_BYTES_MAX, socket.MSG_DONTWAIT)
                _log_dump(dump.decode(errors="replace"), function_at)
        # pyelftools leaves reference cycles, which the next fork would freeze for good.
        gc.collect()


def _log_dump(dump: str, function_at: Callable[[str, int], str]) -> None:
    head = _HEAD.match(dump)
    if head is None:  # The process died while two of its threads were sending.
        return
    lines = ["Native stack, innermost call first:"]
    for address, binary in _NATIVE_FRAME.findall(dump):
        function = function_at(binary, int(address, 16))
        lines.append(f"  {function} ({os.path.basename(binary)}+0x{address})")
    if python_frames := _PYTHON_FRAME.findall(dump):
        lines += ["Python stack, innermost call first:", *python_frames]
    fields = {
        "process": head["title"],
        "pid": int(head["pid"]),
        "thread": int(head["thread"]),
        "signal": signal_name(int(head["signal"])),
        "version": __version__,
    }
    log.error("the stacks of a thread", extra={"fields": fields, "stacktrace": "\n".join(lines)})


def _ask_children(supervisor: int) -> None:
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # The process has just ended.
            is_child = b"\nPPid:\t%d\n" % supervisor in (folder / "status").read_bytes()
            # The first process of a container also adopts orphaned processes, which the signal
            # would kill.
            if is_child and (folder / "cmdline").read_bytes().startswith(b"kvnode: "):
                os.kill(int(folder.name), REQUEST_SIGNAL)


def main() -> None:
    """Runs the reporter. The dumps arrive on standard input."""
    log_format, log_level, *outputs = json.loads(sys.argv[1])
    set_up_log(Config(log_format=log_format, log_level=log_level, log_outputs=tuple(outputs)))
    _ask_children(os.getppid())
    stacks = StackLog(socket.socket(fileno=sys.stdin.fileno()))
    while any(select.select([stacks], [], [], QUIET_SECONDS)):
        stacks.log_waiting()


if __name__ == "__main__":
    main()
