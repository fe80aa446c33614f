"""Forwards a signal that kvnode got to its command, unless the command has got it too.

A second SIGTERM makes programs such as Terraform abort at once. But a signal does not say to whom
else it was sent. So two idle processes serve as *witnesses*: one in kvnode's process group, and one
outside it. Whoever got the signal within a moment shows where it was sent:

    both witnesses          to each process, as by systemd      nothing is forwarded
    the one in the group    to the group, as by Ctrl-C          it is forwarded to the command's
                                                                group, if that is another one
    not that one            to kvnode alone                     it is forwarded to the command

Equal signals within that moment count as one. `timeout` sends one to kvnode and one to the group.
"""

import math
import os
import signal
import time
from collections.abc import Sequence, Set
from contextlib import suppress

from kvnode.cli.children.process_tree import descendant_pids, group_of, ignores, send
from kvnode.cli.secrets import set_process_title

STOP_REQUESTS = signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGHUP
DELAY_SECONDS = 0.25
"""How much later than kvnode a witness may report the same signal."""
_MEMORY_SECONDS = 3.0  # how much earlier it may report it


def forwarded_signals() -> list[signal.Signals]:
    """Returns the signals for the command, without those that are ignored, as under nohup."""
    numbers = *STOP_REQUESTS, signal.SIGUSR1, signal.SIGUSR2
    return [number for number in numbers if signal.getsignal(number) != signal.SIG_IGN]


def become_witness(pipe: int, name: str, command: Sequence[str]) -> None:
    """Makes this process write the number of each signal to a pipe, as one byte.

    `ps` then shows only `name` and the command. Otherwise `pkill -f kvnode` would reach the
    witnesses but not the command, and look like a signal to each process.
    """
    set_process_title([name, *command], name)
    os.set_blocking(pipe, False)
    signal.set_wakeup_fd(pipe, warn_on_full_buffer=False)
    for number in forwarded_signals():
        signal.signal(number, lambda *_: None)


class SignalRelay:
    """`in_group` and `outside` are the reading ends of the witnesses' pipes."""

    def __init__(self, in_group: int, outside: int) -> None:
        self.pipes = in_group, outside
        self.was_asked_to_stop = False
        self.stopping: set[int] = set()
        """The descendants that have got one of STOP_REQUESTS, and don't ignore it."""
        self._in_group = in_group
        self._outside = outside
        self._seen_at: dict[tuple[int, int], float] = {}  # by pipe and signal
        self._pending: dict[int, float] = {}  # when each signal is due
        for pipe in self.pipes:
            os.set_blocking(pipe, False)

    @property
    def due_at(self) -> float:
        """When to call `forward_due`, by `time.monotonic`. It is infinite if no signal waits."""
        return min(self._pending.values(), default=math.inf)

    def on_command_started(self) -> None:
        """Discards what the witnesses have seen so far, because the command has missed it."""
        for pipe in self.pipes:
            _read_signals(pipe)

    def on_signal(self, number: int) -> None:
        """Takes a signal that kvnode got."""
        self.was_asked_to_stop |= number in STOP_REQUESTS
        self._pending.setdefault(number, time.monotonic() + DELAY_SECONDS)

    def read_witnesses(self) -> None:
        """Takes what the witnesses have reported. It does not block."""
        for pipe in self.pipes:
            for number in _read_signals(pipe):
                self._seen_at[pipe, number] = time.monotonic()
                if number in STOP_REQUESTS and (self._in_group, number) in self._seen_at:
                    is_to_each = (self._outside, number) in self._seen_at
                    reached = descendant_pids() if is_to_each else _members_of({os.getpgrp()})
                    self._note_stop_request(reached, number)

    def forward_due(self, targets: Set[int]) -> None:
        """Sends the signals that are due to those of the processes that they have missed."""
        self.read_witnesses()
        now = time.monotonic()
        for number in [number for number, due_at in self._pending.items() if due_at <= now]:
            since = self._pending.pop(number) - DELAY_SECONDS - _MEMORY_SECONDS
            seen_by = {
                pipe for pipe in self.pipes if self._seen_at.pop((pipe, number), -math.inf) > since
            }
            if seen_by == set(self.pipes):
                continue
            missed = targets
            if self._in_group in seen_by:
                missed = {pid for pid in targets if group_of(pid) != os.getpgrp()}
                missed |= _members_of({*map(group_of, missed)})
            if number in STOP_REQUESTS:
                self._note_stop_request(missed, number)
            send(missed, number)

    def _note_stop_request(self, pids: Set[int], number: int) -> None:
        self.was_asked_to_stop = True
        self.stopping |= {pid for pid in pids if not ignores(pid, number)}


def _members_of(groups: Set[int | None]) -> set[int]:
    return {pid for pid in descendant_pids() if group_of(pid) in groups}


def _read_signals(pipe: int) -> set[int]:
    with suppress(BlockingIOError):
        return set(os.read(pipe, 1 << 16))
    return set()
