"""A whole member in one process, without links, disk or clock.

`OneMember.turn` does the work of one gateway turn and one applier turn. Calls arrive through
`http2.open_local`, so a request takes the real path except for the sockets and the log.
"""

import os
import struct
from math import inf
from typing import Any

from kvnode._core.mvcc.range_reader import RangeReader
from kvnode._core.shared.counters import SharedCounters
from kvnode._core.state.machine import Machine
from kvnode._core.storage.store import Store
from kvnode.base.codes import Code, Kind
from kvnode.base.system.system_calls import memfd_create
from kvnode.config.memory_plan import GatewayBudget
from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.server.gateway.admission.admission import Admission
from kvnode.server.gateway.context.deadlines import Deadlines
from kvnode.server.gateway.dispatch.dispatcher import Dispatcher
from kvnode.server.gateway.grpc.connection import Http2
from kvnode.server.gateway.handlers.grpc_kv import METHODS, KvMethods
from kvnode.server.gateway.memory.accounts import MemoryAccounts
from kvnode.server.gateway.reads.read_queue import ReadQueue
from kvnode.server.gateway.responses.responses import (
    GrpcResponseWriter,
    OwnResponses,
    ResponseWriters,
)
from kvnode.server.gateway.writes.compaction_waiters import CompactionWaiters
from kvnode.server.gateway.writes.proposer import Proposer
from kvnode.server.gateway.writes.write_scheduler import WriteScheduler
from kvnode.server.gateway.writes.write_shares import WriteShares
from tests.ext.memory_store import MemStore
from tests.support.in_memory.manual_loop import ManualLoop

MEMBER, CLUSTER, TERM, SESSION, INCARNATION = 11, 12, 3, 77, 78


def new_counters() -> SharedCounters:
    """Returns zeroed counters in memory."""
    fd = memfd_create("counters")
    try:
        return SharedCounters(f"fd:{fd}", create=True)
    finally:
        os.close(fd)


class Call:
    """One call, with its responses and final status."""

    def __init__(self, member: OneMember, path: str, body: bytes | None) -> None:
        self.messages: list[bytes] = []
        self.status: int | None = None
        self.text = ""
        self.made = member.http2.open_local(path, self.messages.append, self.on_end)
        if body is not None:
            self.made.send(body)
            self.made.half_close()

    def on_end(self, status: int, text: str) -> None:
        """Records the final status."""
        assert self.status is None
        self.status, self.text = status, text


class OneMember:
    """One member. `asked` counts the requests for another turn."""

    def __init__(
        self,
        store: Store | None = None,
        *,
        max_request_bytes: int = 1_572_864,
        max_txn_ops: int = 128,
        message_bytes_max: int = 0x7FFFFFFF,
        counters: SharedCounters | None = None,
        accounts: MemoryAccounts | None = None,
        number: int = 0,
        gateways: int = 1,
    ) -> None:
        self.store = store or MemStore()
        self.machine = Machine(self.store, MEMBER, CLUSTER)
        self.reader = RangeReader(self.store)
        self.index = self.machine.applied_index
        self.loop: Any = ManualLoop()
        self.asked = 0
        self.proposals = 0
        self.proposed: list[bytes] = []
        self.sinks = ResponseWriters(accounts or MemoryAccounts(GatewayBudget()))
        self.own = OwnResponses()
        self.freed = CompactionWaiters(self.sinks)
        self.sinks.add(self.own)
        self.sinks.add(self.freed)
        self.admission = Admission()
        self.admission.attach(user_of=None, newest=self.newest)
        self.reads = ReadQueue(
            self.sinks,
            self.admission,
            member=MEMBER,
            cluster=CLUSTER,
            stream_bytes=max_request_bytes,
            message_bytes_max=message_bytes_max,
        )
        self.front = Proposer(
            self.sinks,
            self.own,
            self.freed,
            Deadlines(self.loop.time, self.loop.call_later, timeout=inf, wait_seconds_max=11),
            member=MEMBER,
            incarnation=INCARNATION,
            counters=counters,
        )
        shares = WriteShares(counters or new_counters(), self.front.deadlines, number, gateways)
        self.scheduler = WriteScheduler(self.front, shares, self.reads, self.admission)
        self.dispatcher = Dispatcher(
            self.scheduler,
            max_request_bytes=max_request_bytes,
            max_batch_bytes=16 << 20,
            max_txn_ops=max_txn_ops,
        )
        self.http2 = Http2(
            accounts=self.sinks.accounts, max_message_bytes=max_request_bytes + (512 << 10)
        )
        sink = GrpcResponseWriter(self.http2)
        self.sinks.add(sink)
        self.kv = KvMethods(sink, self.dispatcher, self.wake)
        self.front.complete_grants(5, 2)
        for path, number, streams in METHODS:
            self.http2.routes.add(path, self.kv, number, False, streams)
        opened = kvnodepb.SessionOpen(session=SESSION, gateway=True).SerializeToString()
        self.front.propose(1, Kind.SESSION_OPEN, opened)
        self.write()
        assert [code for _, code, _ in self.own.take_responses()] == [Code.OK]
        self.front.set_session(SESSION)

    def newest(self) -> RangeReader:
        """Returns a snapshot with all applied writes."""
        self.reader.refresh()
        return self.reader

    def wake(self) -> None:
        """Requests another turn."""
        self.asked += 1

    def propose(self) -> None:
        """Moves the queued proposals to `proposed`, where they wait for `write`."""
        self.proposed += [batch for _, batch, _ in self.front.take_proposals()]

    def write(self) -> None:
        """Applies the queued proposals."""
        self.propose()
        batches, self.proposed = self.proposed, []
        for batch in batches:
            self.front.check()
            self.proposals += 1
            self.index += 1
            entry = struct.pack("<QQII", self.index, TERM, 0, len(batch)) + batch
            for _, answers in self.machine.apply(entry):
                self.front.open_writes.on_results(answers)
        self.front.open_writes.take_finished()

    def read(self) -> bool:
        """Serves reads and one step of the long reads. Returns whether more work is ready."""
        more = False
        self.reads.set_term(TERM)
        self.reader.refresh()
        if self.reads.reads_serializable:
            self.reads.serve_serializable(self.reader)
        if self.reads.reads_queued:
            self.reads.start_read_index()
            self.reads.serve_waiting(self.reader)
        if self.reads.long_reads:
            more = self.reads.step_long(self.reader)
        self.freed.turn(self.reader)
        self.reader.close()
        return more

    def turn(self) -> bool:
        """Runs one turn of the gateway and the applier. Returns whether another is needed."""
        self.asked = 0
        self.check()
        self.write()
        more = self.read()
        self.sinks.flush()
        released = self.scheduler.release_waiting()
        self.check()
        return released or more or bool(self.asked)

    def check(self) -> None:
        """Asserts the invariants of all counters and queues."""
        self.front.check()
        self.scheduler.check()
        self.reads.check()
        self.http2.check()
        self.sinks.accounts.check()

    def run(self, turns_max: int = 10_000) -> None:
        """Runs turns until the member is idle."""
        for _ in range(turns_max):
            if not self.turn():
                return
        raise AssertionError("the member never became idle")

    def free(self, reading: bool = True) -> None:
        """Frees compacted records. With `reading`, keeps those that long reads still need."""
        lowest = self.reads.lowest_reading(self.machine.freed_revision) if reading else 0
        while self.machine.free_some(100, lowest or None):
            pass

    def start(self, method: str, body: bytes | None) -> Call:
        """Starts a call. `method` has the form KV/Put."""
        return Call(self, f"/etcdserverpb.{method}", body)

    def call(self, method: str, body: bytes) -> Call:
        """Runs a call to completion."""
        call = self.start(method, body)
        self.run()
        assert call.status is not None, f"{method} did not finish"
        return call
