"""Runs the commands of `kvnode watch`, one at a time.

A signal that ends `watch` also reaches the running command once. `watch` waits for that command,
starts no other, and then ends as it would have without it.
"""

import os
import signal
import subprocess
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from kvnode.base.system.interrupts import interrupt
from kvnode.base.system.utf8_mode import PYTHON
from kvnode.cli.children import witness
from kvnode.cli.children.signal_relay import DELAY_SECONDS, SignalRelay, forwarded_signals
from kvnode.cli.fault import Fault


class EventCommands:
    """`run` is for the client's thread, and `on_signal` for the main thread."""

    def __init__(self, relay: SignalRelay) -> None:
        self._relay = relay
        self._running = threading.RLock()  # reentrant, because a signal can interrupt `on_signal`
        self._pids: set[int] = set()  # of the running command
        self._is_ending = False

    def run(self, words: list[str], variables: dict[str, str]) -> None:
        """Runs a command with these additional variables. Errors: Fault if it fails."""
        with self._running:
            if self._is_ending:
                return
            try:
                with subprocess.Popen(words, env=os.environ | variables) as process:
                    self._relay.on_command_started()
                    self._pids = {process.pid}
            except OSError as error:
                raise Fault(f"command {words} error ({error})") from None
            self._pids = set()
        if process.returncode and not self._is_ending:
            raise Fault(f"command {words} error (exit status {process.returncode})")

    def on_signal(self, previous_handler: Any, number: int, _frame: object) -> None:
        """Lets the running command end, and then passes the signal to its previous handler."""
        self._is_ending = True
        if self._running.locked():
            self._relay.on_signal(number)
            time.sleep(DELAY_SECONDS)
            self._relay.forward_due(self._pids)
        with self._running:
            signal.signal(number, previous_handler)
            signal.raise_signal(number)
        interrupt(number)  # A container's first process survives its own signals.


@contextmanager
def event_commands(command: Sequence[str] = ()) -> Iterator[EventCommands]:
    """Starts the witnesses, and handles signals. `command` is that on the command line, if any."""
    with ExitStack() as stack:
        pipes = []
        for is_outside in False, True:
            process = subprocess.Popen(
                [*PYTHON, "-P", "-m", witness.__name__, *command],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                start_new_session=is_outside,
            )
            stack.enter_context(process)
            assert process.stdout
            pipes.append(process.stdout.fileno())
        for pipe in pipes:
            os.read(pipe, 1)  # waits until the witness is ready
        commands = EventCommands(SignalRelay(*pipes))
        for number in forwarded_signals():
            previous = signal.getsignal(number)
            signal.signal(number, partial(commands.on_signal, previous))
            stack.callback(signal.signal, number, previous)
        yield commands
