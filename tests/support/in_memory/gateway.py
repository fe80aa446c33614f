"""A gateway without other processes, over a database in memory."""

import asyncio
import os
import socket
import struct
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
import uvloop

from kvnode._core.mvcc.range_reader import RangeReader
from kvnode._core.shared import meters
from kvnode._core.shared.counters import (
    APPLYING,
    AUTH_EPOCH,
    COMMIT,
    QUARANTINE,
    SOLE,
    SharedCounters,
)
from kvnode._core.state.machine import Machine
from kvnode.base.system.system_calls import memfd_create
from kvnode.config.node_config import Config
from kvnode.server.gateway.gateway import Gateway, GatewayProcess
from kvnode.server.process import InitialMember, NodeLayout, ProcessContext
from tests.ext.memory_store import MemStore

INITIAL_MEMBERS = tuple(InitialMember(n, f"n{n}", (f"http://127.0.0.1:{n}",)) for n in (1, 2, 3))


class Call:
    """A call to one of the gateway's services, with its messages and final status."""

    def __init__(
        self,
        gateway: Gateway,
        path: str,
        body: bytes | None = None,
        metadata: dict[str, str] | None = None,
    ) -> None:
        self.messages: list[bytes] = []
        self.ended: tuple[int, str] | None = None
        self.made = gateway.paths.http2.open_local(
            path, self.messages.append, self.on_end, metadata
        )
        if body is not None:
            self.made.send(body)
            self.made.half_close()

    def on_end(self, status: int, text: str) -> None:
        assert self.ended is None
        self.ended = status, text


class Applier:
    """Executes the gateway's open proposals in place of consensus and the applier."""

    def __init__(self, gateway: Gateway, store: MemStore) -> None:
        self.gateway = gateway
        self.machine = Machine(store, 1, 9)

    def turn(self) -> None:
        gateway, machine = self.gateway, self.machine
        gateway.pump()
        gateway.check()
        for batch in [proposal.batch for proposal in gateway.paths.proposals.open.values()]:
            entry = struct.pack("<QQII", machine.applied_index + 1, 1, 0, len(batch)) + batch
            gateway.counters.set(APPLYING, machine.applied_index + 1)
            results = machine.apply(entry)
            gateway.counters.set(AUTH_EPOCH, machine.auth_epoch)
            for _, answers in results:
                gateway.paths.proposer.open_writes.on_results(answers)
        gateway.paths.proposals.forget_finished()
        gateway.pump()
        gateway.check()


@pytest.fixture
def store() -> MemStore:
    """Returns an in-memory database."""
    return MemStore()


@pytest.fixture
def applier(gateway: Gateway, store: MemStore) -> Applier:
    """Returns an applier that has already opened the gateway's session."""
    made = Applier(gateway, store)
    gateway.readiness.open_session()
    made.turn()
    return made


@pytest.fixture
def gateway(tmp_path: Path, store: MemStore, request: pytest.FixtureRequest) -> Iterator[Gateway]:
    """Creates the gateway of one of three members. An indirect parameter is its Config."""
    # The request timeout grows with this timer. On a busy machine, a test can outlast the default.
    config = replace(getattr(request, "param", Config()), election_timeout=50_000)
    loop = uvloop.new_event_loop()
    counters = memfd_create("counters")
    layout = NodeLayout(str(tmp_path), str(tmp_path), counters)
    os.makedirs(layout.state)
    SharedCounters(layout.counters, create=True)
    meters.create(layout.counters, config.gateways)
    status, told = os.pipe()
    listener = socket.create_server(("127.0.0.1", 0))
    url = f"tcp://127.0.0.1:{listener.getsockname()[1]}"
    context = ProcessContext(
        config, layout, 1, 9, INITIAL_MEMBERS, False, 1, 0, told, {url: [listener.detach()]},
        {}, {}, {}, ["kvnode"],
    )  # fmt: skip
    process = GatewayProcess(context, loop)
    made = process.gateway
    made.view.reader = RangeReader(store)
    made.counters.set(COMMIT, SOLE)
    yield made
    loop.run_until_complete(asyncio.sleep(0))
    if tasks := asyncio.all_tasks(loop):
        loop.run_until_complete(asyncio.wait(tasks, timeout=60))
    made.ports.listener.drain()
    process.close()
    loop.close()
    for fd in (counters, status, told):
        os.close(fd)
    made.check()


def quarantine(gateway: Gateway, on: bool = True) -> None:
    """Sets or clears the quarantine counter, as the applier does."""
    gateway.counters.set(QUARANTINE, int(on))
    gateway.pump()
