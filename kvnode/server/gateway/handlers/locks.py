"""etcd's Lock and Election services. The oldest key under a name holds the lock or leads.

A contender puts the key NAME/LEASE (the lease id in hex) and waits until all older keys under NAME/
are deleted. Go's clientv3 and `etcdctl lock` write the same keys, so they compete for the same
locks. As in etcd, each step is a call to this node's own services on behalf of the caller.

Invariants:
  1. If a call is cancelled or fails, the contender's key is deleted, even if it was still being
     written. The exception is a key with the caller's lease that held the name from the start:
     another call with that lease may already have reported success.
  2. Each holder's key has a higher create revision than that of any earlier holder, so the
     revision can serve as a fencing token.

As in etcd, calls with the same lease share one key. So a stalled member may delete the key of a
cancelled call after its retry has won on another member. The retry then loses the lock, and writes
that the key guards fail.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import aclosing, asynccontextmanager, closing, suppress
from typing import Any, NamedTuple

from kvnode.base.codes import STATUS, Code, Grpc
from kvnode.base.errors import AppliedError
from kvnode.proto import kv_pb2 as kvpb
from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.proto import v3election_pb2 as electionpb
from kvnode.proto import v3lock_pb2 as lockpb
from kvnode.server.gateway.handlers.calls import Reply, spawn
from kvnode.server.gateway.handlers.errors import Refused, refusal
from kvnode.server.gateway.handlers.local_calls import AsyncCall, LocalServices, invoke
from kvnode.server.gateway.handlers.rpc_table import RPCS
from kvnode.server.gateway.handlers.task_throttle import wake_soon

LEASE_SECONDS = 60
"""The TTL of the lease that is granted to a contender without one."""
_NOT_LEADER = "election: not leader"
_WATCH = "/etcdserverpb.Watch/Watch"
# A request is built three times as fast from dicts and numbers as from messages and enums' names.
_ASCEND, _DESCEND = rpcpb.RangeRequest.ASCEND, rpcpb.RangeRequest.DESCEND
_SORT_BY_CREATION = rpcpb.RangeRequest.CREATE
_COMPARE_CREATION = rpcpb.Compare.CREATE


def handle(services: LocalServices, method: str, request: Any, reply: Reply) -> None:
    """Run a method of `Contender` as a task, which is cancelled if the client disconnects."""
    contender = Contender(services, reply)

    async def run() -> Any:
        try:
            return await getattr(contender, method)(request)
        except Refused as refused:
            # etcd reports every error of these services as UNKNOWN. But at a shutdown it closes
            # the connection, which a client sees as UNAVAILABLE.
            is_leaving = _has_code(refused, Code.STOPPED) or _has_code(refused, Code.REMOVED)
            reply.finish(Grpc.UNAVAILABLE if is_leaving else Grpc.UNKNOWN, refused.text)
            return None

    def on_done(done: asyncio.Task[Any]) -> None:
        # A traceback refers back to its task. Such cycles make the garbage collector's pauses long.
        reply.when_disconnected(None)
        if not done.cancelled():
            reply.run(done.result)

    task = spawn(run())
    reply.when_disconnected(lambda: wake_soon(lambda: contender.is_entering or task.cancel()))
    task.add_done_callback(on_done)


def _has_code(error: BaseException, code: Code) -> bool:
    return isinstance(error, Refused) and (error.status, error.text) == STATUS[code]


def _first_key_range(name: bytes, order: int = _ASCEND) -> dict[str, Any]:
    """Return the RangeRequest fields for the oldest key under a name (_DESCEND: the newest)."""
    return {
        "key": name + b"/",
        "range_end": name + b"0",  # "0" is the character after "/"
        "limit": 1,
        "sort_order": order,
        "sort_target": _SORT_BY_CREATION,
    }


def _leader_of(
    request: electionpb.ProclaimRequest | electionpb.ResignRequest,
) -> electionpb.LeaderKey:
    if not request.HasField("leader"):
        raise Refused(Grpc.UNKNOWN, '"leader" field must be provided')
    return request.leader


class QueuePosition(NamedTuple):
    """A contender's key, and the transaction that put or found it."""

    own: electionpb.LeaderKey
    txn: rpcpb.TxnResponse

    @property
    def is_first(self) -> bool:
        """Whether the key was the oldest under its name."""
        _, read_oldest = self.txn.responses
        return read_oldest.response_range.kvs[0].create_revision == self.own.rev


def _existing_key(txn: rpcpb.TxnResponse) -> kvpb.KeyValue:
    """Return the contender's key from a transaction that has found it, and so has not put it."""
    read_own, _ = txn.responses
    return read_own.response_range.kvs[0]


class Contender:
    """One call of either service. Public methods are named after their RPCs and raise Refused."""

    def __init__(self, services: LocalServices, reply: Reply) -> None:
        self.services = services
        self.reply = reply
        self.is_entering = False
        """Its key is being put. It must learn the outcome, so it can't be cancelled meanwhile."""

    async def lock(self, request: lockpb.LockRequest) -> lockpb.LockResponse:
        """Return once the lock is held."""
        async with self._contending(request, value=b"") as position:
            header = position.txn.header
            if not position.is_first:
                header = await self._wait_oldest(position.own, "mutex: session is expired")
        return lockpb.LockResponse(header=header, key=position.own.key)

    async def unlock(self, request: lockpb.UnlockRequest) -> lockpb.UnlockResponse:
        deleted = await self._call("KV/DeleteRange", key=request.key)
        return lockpb.UnlockResponse(header=deleted.header)

    async def campaign(self, request: electionpb.CampaignRequest) -> electionpb.CampaignResponse:
        """Return once the candidate leads. Campaigning again with a lease updates its value."""
        async with self._contending(request, request.value) as position:
            own_key, txn = position
            if not txn.succeeded and _existing_key(txn).value != request.value:
                await self.proclaim(electionpb.ProclaimRequest(leader=own_key, value=request.value))
            if not position.is_first:
                await self._wait_oldest(own_key, _NOT_LEADER)
        return electionpb.CampaignResponse(header=txn.header, leader=own_key)

    async def proclaim(self, request: electionpb.ProclaimRequest) -> electionpb.ProclaimResponse:
        """Change the value of a candidate whose key still exists."""
        own_key = _leader_of(request)
        put = {
            "key": own_key.key,
            "value": request.value,
            "lease": await self._lease(own_key.lease),
        }
        txn = await self._if_created(own_key, [{"request_put": put}])
        if not txn.succeeded:
            raise Refused(Grpc.UNKNOWN, _NOT_LEADER)
        return electionpb.ProclaimResponse(header=txn.header)

    async def resign(self, request: electionpb.ResignRequest) -> electionpb.ResignResponse:
        """Let the next candidate lead. This also succeeds for a former leader."""
        own_key = _leader_of(request)
        txn = await self._if_created(own_key, [{"request_delete_range": {"key": own_key.key}}])
        return electionpb.ResignResponse(header=txn.header)

    async def leader(self, request: electionpb.LeaderRequest) -> electionpb.LeaderResponse:
        response = await self._call("KV/Range", **_first_key_range(request.name))
        if not response.kvs:
            raise Refused(Grpc.UNKNOWN, "election: no leader")
        return electionpb.LeaderResponse(header=response.header, kv=response.kvs[0])

    async def observe(self, request: electionpb.LeaderRequest) -> None:
        """Stream the leader's key whenever the leader or its value changes."""
        oldest = _first_key_range(request.name)
        while True:
            response = await self._call("KV/Range", **oldest)
            header = response.header
            key, end = oldest["key"], oldest["range_end"]
            if response.kvs:
                key, end = response.kvs[0].key, b""
                self.reply.send(electionpb.LeaderResponse(header=header, kv=response.kvs[0]))
                await self.reply.wait_writable()
            async with aclosing(self._puts(key, end, header.revision)) as puts:
                async for kv in puts:
                    if not response.kvs:
                        break  # the first candidate has arrived
                    header.revision = kv.mod_revision
                    self.reply.send(electionpb.LeaderResponse(header=header, kv=kv))
                    await self.reply.wait_writable()

    async def _call(self, method: str, **fields: Any) -> Any:
        rpc = RPCS[f"/etcdserverpb.{method}"]
        request = rpc.request(**fields).SerializeToString()
        response = await invoke(
            self.services,
            rpc.path,
            request,
            user=self.reply.user,
            peer=self.reply.peer(),
            author=self.reply.author,
        )
        return rpc.response.FromString(response)

    async def _if_created(
        self, own_key: electionpb.LeaderKey, success: Sequence[Any], failure: Sequence[Any] = ()
    ) -> rpcpb.TxnResponse:
        """Run a transaction that tests whether the key was created at its `rev` (0: is absent)."""
        created = {"key": own_key.key, "target": _COMPARE_CREATION, "create_revision": own_key.rev}
        txn: rpcpb.TxnResponse = await self._call(
            "KV/Txn", compare=[created], success=success, failure=failure
        )
        return txn

    async def _lease(self, lease: int) -> int:
        """Return `lease`, or grant a new one if it is 0."""
        return lease or (await self._call("Lease/LeaseGrant", TTL=LEASE_SECONDS)).ID

    @asynccontextmanager
    async def _contending(self, request: Any, value: bytes) -> AsyncIterator[QueuePosition]:
        """Join the queue, and leave it if the block does not complete."""
        self.is_entering = True
        position = await self._enter(request, value)
        self.is_entering = False
        try:
            if self.reply.open:
                yield position
            if not self.reply.open:  # the task's cancellation was skipped, or waits for its turn
                raise asyncio.CancelledError
        except BaseException as error:
            withdrawal = spawn(self._withdraw(position, request.lease))
            if _has_code(error, Code.STOPPED):
                # The client retries on another member, where a later delete would remove its key.
                await asyncio.shield(withdrawal)
            elif _has_code(error, Code.REMOVED):
                # REMOVED says that nothing was executed, but the key is in the queue.
                raise refusal(Code.STOPPED) from None
            raise

    async def _withdraw(self, position: QueuePosition, callers_lease: int) -> None:
        """Delete the contender's key (invariant 1). If that fails, it expires with its lease."""
        if not (callers_lease and position.is_first):
            with suppress(Refused):
                await self.resign(electionpb.ResignRequest(leader=position.own))

    async def _enter(self, request: Any, value: bytes) -> QueuePosition:
        """Put the contender's key, or read it if it exists. Also read the oldest key."""
        lease = await self._lease(request.lease)
        key = b"%s/%x" % (request.name, lease)
        own_key = electionpb.LeaderKey(name=request.name, key=key, lease=lease)
        put = {"request_put": {"key": key, "value": value, "lease": lease}}
        oldest = {"request_range": _first_key_range(request.name)}
        read = {"request_range": {"key": key}}
        while True:
            try:
                txn = await self._if_created(own_key, success=[put, oldest], failure=[read, oldest])
                break
            except Refused as refused:
                # If only the response was lost, the next attempt finds the key.
                if AppliedError.maybe_of_text(refused.text) is None:
                    raise
        own_key.rev = txn.header.revision if txn.succeeded else _existing_key(txn).create_revision
        return QueuePosition(own_key, txn)

    async def _puts(self, key: bytes, end: bytes, after: int) -> AsyncGenerator[kvpb.KeyValue]:
        """Yield the puts after a revision, until a key is deleted or the revision is compacted."""
        create = rpcpb.WatchCreateRequest(key=key, range_end=end, start_revision=after + 1)
        call = AsyncCall(self.services, _WATCH, user=self.reply.user, queue_bytes_max=0)
        with closing(call):
            call.send(rpcpb.WatchRequest(create_request=create).SerializeToString())
            while (message := await call.receive()) is not None:
                response = rpcpb.WatchResponse.FromString(message)
                if response.compact_revision:
                    return
                if response.canceled:
                    raise Refused(Grpc.UNKNOWN, response.cancel_reason)
                for event in response.events:
                    if event.type == kvpb.Event.DELETE:
                        return
                    yield event.kv

    async def _wait_oldest(
        self, own_key: electionpb.LeaderKey, expired: str
    ) -> rpcpb.ResponseHeader:
        """Wait until the key is the oldest. `expired` is the error text if its lease expires.

        Each contender watches only its predecessor, so a release wakes just one of them.
        """
        predecessor = _first_key_range(own_key.name, _DESCEND)
        predecessor["max_create_revision"] = own_key.rev - 1
        read = [{"request_range": predecessor}]
        while True:
            txn = await self._if_created(own_key, success=read, failure=read)
            older = txn.responses[0].response_range.kvs
            if not older:
                break
            async for _ in self._puts(older[0].key, b"", txn.header.revision):
                pass
        if not txn.succeeded:
            raise Refused(Grpc.UNKNOWN, expired)
        return txn.header
