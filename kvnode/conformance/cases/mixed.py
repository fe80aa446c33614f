"""One long run of random calls under random faults, compared with the store.

It runs in test rounds, and conformance/mixed has its parts. The seed fixes the calls and their
faults, but not how they overlap.
"""

import asyncio
from random import Random

from kvnode.base.codes import Code, Kind
from kvnode.base.wire.protocol import Limit, Opcode
from kvnode.conformance import faults
from kvnode.conformance.faults import OneTimeFault, has_opcode, when
from kvnode.conformance.mixed.calls import CREDIT_BYTES, RandomCalls
from kvnode.conformance.mixed.history import StoreHistory
from kvnode.conformance.mixed.leases import REAL_TTL, RandomLeases
from kvnode.conformance.mixed.network import FaultyNetwork
from kvnode.conformance.mixed.watches import RandomWatches
from kvnode.conformance.proxy import Message
from kvnode.conformance.rules import Rule, Violation
from kvnode.conformance.trial import Trial
from kvnode.conformance.watch_steps import maybe_watch_request
from kvnode.proto.kvnodepb_pb2 import SessionClose

SEED = 1
BURST_CALLS = 15
WINDOW = 16
HEARTBEAT_MS = 200
CLOSE_SECONDS = 0.5
FAULTY_KINDS = Kind.WATCH, Kind.LEASE_GRANT, Kind.LEASE_KEEP_ALIVE, Kind.LEASE_REVOKE


async def random_calls(trial: Trial) -> None:
    """Thousands of calls, with deadlines, watches and leases, meet random faults."""
    # These limits are small, so that the calls reach them, and a leak soon stops the binding.
    trial.inject(
        faults.announce(
            window=WINDOW,
            credit_bytes=CREDIT_BYTES,
            max_request_bytes=CREDIT_BYTES - 100,
            max_batch_bytes=CREDIT_BYTES - 100,
        )
    )
    await trial.connect(Rule.RECONNECT)
    revision = await trial.cluster.settled_revision()
    lease = await trial.store.grant(REAL_TTL, id=1000 + revision)  # The ID must fit a double.
    run = MixedRun(trial, revision, lease.id)
    rounds = (
        [run.bursts] * 48
        + [run.held_responses] * 12
        + [run.ended_session] * 6
        + [run.outage] * 4
        + [run.large_events] * 2
    )
    run.random.shuffle(rounds)
    for make_calls in rounds:
        await run.start_round()
        await make_calls()
        await run.end_round()
    await run.leases.revoke_all()
    await run.cancel_watches()
    await run.interrupt_writes()
    for call in run.calls.writes.values():  # One that was not done may have been sent since.
        run.calls.check_write(call)


class MixedRun:
    """The rounds of the case, and the parts that they share."""

    def __init__(self, trial: Trial, revision: int, lease: int) -> None:
        self.trial = trial
        # Each part draws its own numbers, so that a lease which is lost changes no call.
        self.random = Random(SEED)
        self.history = StoreHistory(trial, revision)
        self.network = FaultyNetwork(SEED)
        self.calls = RandomCalls(trial, self.history, self.network, Random(f"calls {SEED}"), lease)
        self.watches = RandomWatches(trial, self.history, Random(f"watches {SEED}"))
        self.leases = RandomLeases(trial, self.network, Random(f"leases {SEED}"))
        self.connection_count = 0  # before the last put of the previous round
        trial.inject(self._set_heartbeat, self.leases.shorten, self.network)
        trial.proxy.allow_giving_up(self.calls.may_give_up)

    def _set_heartbeat(self, message: Message) -> None:
        """A short heartbeat saves time. It grows if a slow machine loses many connections."""
        reconnections = len(self.trial.proxy.connections) - self.connection_count
        faults.announce(heartbeat_ms=HEARTBEAT_MS * min(1 + reconnections // 8, 5))(message)

    async def start_round(self) -> None:
        self.network.start_round()
        for kind in FAULTY_KINDS:
            if self.random.random() < 0.25:
                self.network.plan(self.random, kind)
        await self.watches.change()
        self.leases.change()

    async def end_round(self) -> None:
        calls = self.calls
        connections = self.trial.proxy.connections
        await calls.wait(*calls.open)
        await self.watches.wait_created()
        await self.leases.check()
        self.network.scripts.clear()
        before = self.connection_count
        self.connection_count = len(connections)
        # After this put, the binding has noticed a lost connection or session.
        await calls.wait(calls.start_plain_put())
        if self.network.session_lost:
            await calls.wait(calls.start_plain_put())
        await self.history.update()
        calls.check_round(one_connection=before == len(connections))
        await self.watches.check()

    async def burst(self, hurried_share: float = 0.15) -> None:
        """Starts calls, while another client changes several keys in one revision."""
        for _ in range(BURST_CALLS):
            self.calls.start_random(hurried_share)
        empty, *deleted = self.random.sample(self.history.keys, 5)
        done = await self.trial.store.publish({empty: b""}, deletes=deleted)
        self.history.on_acknowledged(done.revision)

    # --- the kinds of rounds ----------------------------------------------------------------------

    async def bursts(self) -> None:
        for _ in range(3):
            await self.burst()

    async def held_responses(self) -> None:
        """Writes are executed, but their responses arrive only after the short deadlines."""
        with self.network.holding():
            await self.burst(hurried_share=0.8)
            await self.burst(hurried_share=0.5)
            await self.calls.wait(*(call for call in self.calls.open if call.may_give_up))
        await self.burst()

    async def ended_session(self) -> None:
        """The session ends while some writes are in doubt, and others have not been sent."""
        self.network.on_session_ended()
        with self.network.holding():
            await self.burst()
            if self.network.session:
                close = SessionClose(session=self.network.session).SerializeToString()
                await self.trial.store.call(Kind.SESSION_CLOSE, close, repeats=True)
            await self.burst()
            if self.random.random() < 0.5:
                self.trial.proxy.cut()
        await self.burst()

    async def outage(self) -> None:
        """Deadlines pass without a connection, for writes in doubt and for unsent ones."""
        trial = self.trial
        calls = self.calls
        with trial.injecting(when(has_opcode(Opcode.HELLO), faults.drop_and_cut)):
            with self.network.holding():
                await self.burst(hurried_share=0.8)
                trial.proxy.cut()
            calls.start_plain_put()
            old = len(trial.proxy.connections)
            trial.rule = Rule.RECONNECT
            await trial.wait(lambda: len(trial.proxy.connections) > old, "a new connection")
            await self.burst(hurried_share=0.8)
            await calls.wait(*(call for call in calls.open if call.may_give_up))
        for call in calls.open[-BURST_CALLS:]:
            if call.is_unknown:
                raise calls.violation(call, Rule.OUTCOME, "not done, because it was never sent")

    async def large_events(self) -> None:
        """Several watches get split messages at once, exceeding a typical flow-control window."""
        for folder in self.history.folders[:2] * 2:
            await self.burst()
            await self.trial.store.put(folder + b"large", bytes(Limit.PART_BYTES + 50_000))

    # --- the end ----------------------------------------------------------------------------------

    async def cancel_watches(self) -> None:
        """No watch may come back on a new connection."""
        for watch in list(self.watches.open):
            await self.watches.cancel(watch)
        for _ in range(2):  # The first connection may still get what was under way.
            since = len(self.trial.proxy.sent)
            self.trial.proxy.cut()
            await self.calls.wait(self.calls.start_plain_put())
        for message in filter(maybe_watch_request, self.trial.proxy.sent[since:]):
            raise Violation(Rule.CANCEL, "no WATCH after all were cancelled", message.frame)

    async def interrupt_writes(self) -> None:
        """Writes are in doubt when HELLO is refused for good, and when the client is closed."""
        trial = self.trial
        calls = self.calls
        with self.network.holding():
            await self._start_writes()
            refusal = OneTimeFault(has_opcode(Opcode.HELLO), faults.refuse(Code.AUTH_FAILED))
            trial.inject(refusal)
            trial.proxy.cut()
        await calls.wait(*calls.open)
        trial.proxy.faults.remove(refusal)
        with self.network.holding():
            await self._start_writes()
            trial.adapter.send("close")
            await asyncio.sleep(CLOSE_SECONDS)  # A binding may wait for the responses.
        await calls.wait(*calls.open)
        await self.history.update()
        calls.check_round(one_connection=False)

    async def _start_writes(self) -> None:
        """Overfills the deduplication window, and waits until a write is sent or has failed."""
        writes = [self.calls.start_plain_put(may_give_up=True) for _ in range(WINDOW + 4)]
        attempts = self.network.attempts
        replies = self.trial.adapter.replies
        await self.trial.wait(
            lambda: any(attempts[write.label] or replies[write.id] for write in writes), "a PUT"
        )
