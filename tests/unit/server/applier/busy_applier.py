"""A real applier whose turns and clock a test controls."""

import select
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path
from unittest.mock import Mock

from kvnode._core.shared.counters import SharedCounters
from kvnode._core.state.machine import Machine
from kvnode.base.limits import KIB
from kvnode.base.system.system_calls import memfd_create
from kvnode.config.node_config import Config
from kvnode.net.frames import Feed, Fetch, Frame
from kvnode.server.applier.applier import Applier
from kvnode.storage.generation import GenerationBuilder
from kvnode.storage.store import open_for_write
from tests.oracle.requests import Compact, Group, Put, Request
from tests.support.files.copiers import copiers
from tests.support.in_memory.state_machine import encode_entry

KEYS = 200
BUDGET_BYTES = 64 * KIB


def puts(size: int = 100) -> list[Request]:
    return [Put(b"%d" % key, bytes(size)) for key in range(KEYS)]


class Busy:
    """A real applier with a committed entry waiting in every turn. Its clock stands still.

    Consensus answers a FETCH with a single entry, and only in every third turn.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.log: list[bytes] = []
        self.turns = 0
        self.start()

    def start(self) -> None:
        self.soon: list[Callable[[], None]] = []
        self.fetches: list[Fetch] = []
        self.loop = Mock(now=0.0, clock_us=int, after=lambda _, call: self.soon.append(call))
        with open(memfd_create("counters"), "rb") as file:
            counters = SharedCounters(f"fd:{file.fileno()}", create=True)
        io = Mock(
            counters=counters,
            is_verified=lambda _: True,
            open_database=partial(open_for_write, self.folder),
            machine=lambda store: Machine(store, 1, 1),
            builder=partial(GenerationBuilder, copiers()),
        )
        self.applier = Applier(Mock(config=Config(scrub_period=0)), self.loop, io)
        self.applier.consensus.send = self.on_frame  # type: ignore[method-assign,assignment]
        self.applier.defrag.backlog.budget = BUDGET_BYTES

    def stop(self) -> None:
        """Stops the applier, and waits for the thread that deletes a former generation.

        In a node, that thread ends with the process. Here it would outlive the test, and then miss
        its files, because pytest removes the folder.
        """
        self.applier.stop()
        for thread in threading.enumerate():
            if thread.name == "retired":
                thread.join()

    def waits_for_defrag(self) -> bool:
        self.applier.defrag.update_backlog()
        return self.applier.defrag.blocks_writes()

    @property
    def machine(self) -> Machine:
        return self.applier.state.machine

    def on_frame(self, kind: int, payload: bytes) -> None:
        if kind == Frame.FETCH:
            self.fetches.append(Fetch.decode(payload))

    def feed(self, requests: list[Request]) -> None:
        self.log.append(encode_entry(len(self.log) + 1, 1, [Group(requests)]))
        self.applier.on_consensus(Frame.FEED, Feed(len(self.log), 1, self.log[-1]).encode())

    def turn(self) -> None:
        self.turns += 1
        if self.fetches and self.turns % 3 == 0:
            self.applier.on_consensus(Frame.FETCHED, self.log[self.fetches.pop().first_index - 1])
        soon, self.soon = self.soon, []
        for call in soon:
            call()
        self.applier.end_turn()

    def write(self, requests: list[Request]) -> int:
        """Applies one entry. Returns the number of turns that it had to wait."""
        self.feed(requests)
        for waited in range(1000):
            self.turn()
            if not self.applier.pending.due:
                return waited
        raise AssertionError("writes have stopped")

    def compact(self) -> None:
        self.write([Compact(self.machine.revision)])

    def start_copy(self) -> Mock:
        """Starts a defragmentation. Returns its callback."""
        self.applier.defrag.request(done := Mock())
        self.applier.database.flusher.flush_now()
        self.applier.poll_flush()
        return done

    def finish_copy(self) -> None:
        descriptor, on_copied = self.loop.add.call_args.args
        assert select.select([descriptor], [], [], 60)[0]
        on_copied()
