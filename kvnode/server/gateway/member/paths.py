"""Creates the parts that hold a request from its admission to its response.

Admission identifies the user, and decides whether the request may run. The `dispatcher`
validates it. A write then waits in the `scheduler` until it may start, in the `proposer` until its
batch is sent to consensus, and in `proposals` until it has a result. The accounts count the memory
that each client holds, and `writers` send the responses in each protocol.

None of them has a socket or a thread, so the simulator uses them as they are.
"""

from dataclasses import dataclass
from functools import partial
from math import inf

from kvnode.base.codes import Code
from kvnode.base.limits import ENTRY_BYTES_MAX, GRPC_OVERHEAD_BYTES, MIB
from kvnode.config.node_config import Config
from kvnode.server.gateway.admission.admission import Admission
from kvnode.server.gateway.context.cluster_view import ClusterView
from kvnode.server.gateway.context.database_view import DatabaseView
from kvnode.server.gateway.context.deadlines import Deadlines, wait_seconds_max
from kvnode.server.gateway.context.links import ReconnectingLink
from kvnode.server.gateway.context.turns import TurnScheduler
from kvnode.server.gateway.dispatch.dispatcher import Dispatcher
from kvnode.server.gateway.dispatch.own_requests import OwnRequests
from kvnode.server.gateway.grpc.connection import Http2
from kvnode.server.gateway.leases.lease_service import LeaseService
from kvnode.server.gateway.maintenance.admin_requests import AdminRequests
from kvnode.server.gateway.maintenance.hash_queue import HashQueue
from kvnode.server.gateway.member.availability import Availability
from kvnode.server.gateway.member.change_preparation import ChangePreparation
from kvnode.server.gateway.memory.accounts import MemoryAccounts
from kvnode.server.gateway.reads.linearizable_reads import LinearizableReads
from kvnode.server.gateway.reads.read_queue import ReadQueue
from kvnode.server.gateway.responses.responses import (
    GrpcResponseWriter,
    OwnResponses,
    ResponseWriters,
)
from kvnode.server.gateway.writes.compaction_waiters import CompactionWaiters
from kvnode.server.gateway.writes.open_proposals import OpenProposals
from kvnode.server.gateway.writes.proposer import Proposer
from kvnode.server.gateway.writes.write_scheduler import WriteScheduler
from kvnode.server.gateway.writes.write_shares import WriteShares
from kvnode.server.process import ProcessContext


@dataclass(frozen=True, slots=True)
class RequestPaths:
    # Every request passes these.
    admission: Admission
    availability: Availability
    deadlines: Deadlines
    accounts: MemoryAccounts
    writers: ResponseWriters
    dispatcher: Dispatcher
    # These are sources of requests. The native port is a third.
    http2: Http2
    grpc_writer: GrpcResponseWriter
    own: OwnRequests
    # Each kind of request waits in one of these.
    scheduler: WriteScheduler
    proposer: Proposer
    proposals: OpenProposals
    reads: LinearizableReads
    compactions: CompactionWaiters
    leases: LeaseService
    hashes: HashQueue
    admin: AdminRequests
    preparation: ChangePreparation

    def has_open_requests(self) -> bool:
        """Return whether a write, a read or a compaction is waiting for another process."""
        has_writes = self.proposals.open or self.scheduler.waits_for_other_gateways
        return bool(has_writes or self.reads.queue.reads_waiting or self.compactions.wants_turn)

    def refuse_for_quarantine(self) -> None:
        """Fail all requests that need the database, including those served in part."""
        self.compactions.refuse_all(Code.UNAVAILABLE)
        self.hashes.refuse_all(Code.QUARANTINED)
        self.leases.calls.refuse_all(Code.QUARANTINED)
        self.reads.refuse_all(Code.QUARANTINED)

    def refuse_for_removal(self) -> None:
        """Fail all requests that need the other members, so that their clients retry there."""
        self.preparation.on_removed()
        self.leases.calls.refuse_all(Code.REMOVED)
        self.reads.refuse_unserved(Code.REMOVED)

    def check(self) -> None:
        """Assert the invariants of all parts. For tests."""
        self.accounts.check()
        self.http2.check()
        self.own.pending.check()
        self.scheduler.check()
        self.proposer.check()
        self.proposals.check()
        self.reads.check()
        self.leases.check()
        self.hashes.check()
        self.admin.check()


def batch_bytes_max(config: Config) -> int:
    """Return the size limit of a batch of puts or transactions."""
    return min(ENTRY_BYTES_MAX, max(config.max_request_bytes, 16 * MIB))


def create_http2(config: Config, accounts: MemoryAccounts, admission: Admission) -> Http2:
    """Create the gRPC server. `accounts` tracks the memory held for clients."""
    return Http2(
        accounts=accounts,
        admission=admission,
        max_streams=config.max_concurrent_streams,
        max_message_bytes=config.max_request_bytes + GRPC_OVERHEAD_BYTES,
        ping_min_us=int(config.grpc_keepalive_min_time * 1e6),
        ping_interval_us=int(config.grpc_keepalive_interval * 1e6),
        ping_timeout_us=int(config.grpc_keepalive_timeout * 1e6),
    )


def create_paths(
    context: ProcessContext,
    *,
    incarnation: int,
    turns: TurnScheduler,
    cluster: ClusterView,
    view: DatabaseView,
    consensus: ReconnectingLink,
    applier: ReconnectingLink,
) -> RequestPaths:
    config = context.config
    counters = cluster.counters
    # Until this gateway serves, its predecessor's missing heartbeat must go on pausing the leases.
    turns.when_serving(partial(counters.reset_gateway, context.number))
    admission = Admission(counters)
    # While the only gateway stalls, its member acknowledges no newer write.
    stall_seconds_max = cluster.timeout if config.gateways > 1 else inf
    deadlines = Deadlines(
        turns.loop.time,
        turns.loop.call_later,
        cluster.request_timeout(),
        stall_seconds_max,
        wait_seconds_max(cluster.timeout),
    )
    accounts = MemoryAccounts(config.gateway_budget)
    accounts.pools.request_turn = turns.soon
    http2 = create_http2(config, accounts, admission)

    writers = ResponseWriters(accounts)
    own_responses = OwnResponses()
    compactions = CompactionWaiters(writers)
    grpc_writer = GrpcResponseWriter(http2)
    for writer in (own_responses, compactions, grpc_writer):
        writers.add(writer)

    read_queue = ReadQueue(
        writers,
        admission,
        member=context.member,
        cluster=context.cluster,
        stream_bytes=config.max_request_bytes,
    )
    view.add_long_reader(read_queue.lowest_reading)
    proposer = Proposer(
        writers,
        own_responses,
        compactions,
        deadlines,
        member=context.member,
        incarnation=incarnation,
        counters=counters,
    )
    shares = WriteShares(counters, deadlines, context.number, config.gateways)
    scheduler = WriteScheduler(proposer, shares, read_queue, admission)
    dispatcher = Dispatcher(
        scheduler,
        max_request_bytes=config.max_request_bytes,
        max_batch_bytes=batch_bytes_max(config),
        max_txn_ops=config.max_txn_ops,
    )
    availability = Availability(counters, cluster, dispatcher, http2)
    proposals = OpenProposals(
        scheduler, proposer, grpc_writer, consensus, cluster, turns, context.layout.member
    )
    return RequestPaths(
        admission=admission,
        availability=availability,
        deadlines=deadlines,
        accounts=accounts,
        writers=writers,
        dispatcher=dispatcher,
        http2=http2,
        grpc_writer=grpc_writer,
        own=OwnRequests(dispatcher, own_responses, turns),
        scheduler=scheduler,
        proposer=proposer,
        proposals=proposals,
        reads=LinearizableReads(read_queue, view, counters, consensus, cluster, turns),
        compactions=compactions,
        leases=LeaseService(http2, turns, view, counters, consensus, cluster, admission),
        hashes=HashQueue(view, turns),
        admin=AdminRequests(consensus, applier, cluster, turns, deadlines),
        preparation=ChangePreparation(
            turns,
            consensus,
            availability,
            proposals,
            election_seconds=config.election_timeout / 1000,
            request_seconds=config.request_seconds,
        ),
    )
