"""Leases that renew themselves.

The real TTL is long, and the proxy reports a short one. So no lease expires on a slow machine.
"""

import asyncio
from itertools import pairwise
from time import monotonic

from kvnode.base.codes import Kind
from kvnode.base.wire.protocol import Opcode
from kvnode.conformance import faults
from kvnode.conformance.faults import OneTimeFault, is_request, is_response, when
from kvnode.conformance.frames import RESPONSE_TYPES, Frame
from kvnode.conformance.proxy import Message, ProxiedConnection
from kvnode.conformance.rules import Rule, Violation
from kvnode.conformance.trial import TRIES, Trial

REAL_TTL = 3600
REPORTED_TTL = 2
DELAYED_TTL = 4
DELAY_SECONDS = 2.0
GRACE_SECONDS = 1.5
"""A binding may report a loss this late. It is less than the delay."""
QUEUED_PUTS = 50
PUT_SECONDS = 0.1
"""One at a time, the queued puts take more than twice the reported TTL."""
QUEUED_VALUE_BYTES = 1000


async def renewal(trial: Trial) -> None:
    """A lease is held for longer than its TTL."""
    await trial.connect(Rule.RENEW)
    await _outlives_its_ttl(trial, cut=False)


async def lost_renewal(trial: Trial) -> None:
    """The connection is cut before a renewal reaches the member."""
    await trial.connect(Rule.RENEW)
    await _outlives_its_ttl(trial, cut=True)


async def puts_wait_for_credit(trial: Trial) -> None:
    """A renewal is due while many puts wait for credit."""
    await _outlives_a_queue(trial, credit_bytes=QUEUED_VALUE_BYTES * 3 // 2)


async def puts_wait_for_window(trial: Trial) -> None:
    """A renewal is due while many puts wait for the deduplication window."""
    await _outlives_a_queue(trial, window=1)


async def revoked(trial: Trial) -> None:
    """Another client revokes the lease."""
    await trial.connect(Rule.LEASE_GONE)
    lease = await TrialLease(trial).open()
    await trial.store.revoke(lease.id)
    await trial.expect(lease.command, lost=True)


async def unreachable(trial: Trial) -> None:
    """No renewal gets a response."""
    await trial.connect(Rule.LEASE_EXPIRED)
    lease = await TrialLease(trial).open()
    trial.inject(when(is_response(Kind.LEASE_KEEP_ALIVE), faults.drop))
    await trial.expect(lease.command, lost=True)


async def delayed_renewal(trial: Trial) -> None:
    """The response to a renewal takes half of the TTL, and later renewals get none."""

    def make_nothing_late(pong: Message) -> None:
        pong.frame.opcode = Opcode.RECEIVING
        pong.frame.body = b""

    trial.inject(when(faults.has_opcode(Opcode.PONG), make_nothing_late))
    await trial.connect(Rule.LEASE_START)
    for _ in range(TRIES):
        if await _is_lost_in_time(trial):
            return
    raise Violation(
        trial.rule,
        f"a loss {DELAYED_TTL} s after the LEASE_KEEP_ALIVE was sent",
        f"{TRIES} leases were not reported as lost {GRACE_SECONDS} s after that",
    )


async def closed(trial: Trial) -> None:
    """The program ends its lease, which deletes the keys at once."""
    await trial.connect(Rule.REVOKE)
    lease = await TrialLease(trial, reported_ttl=REAL_TTL).open()
    key = trial.new_key()
    await trial.store.put(key, lease=lease.id)
    await trial.expect(trial.adapter.send("revoke", lease=lease.command))
    if await trial.store.get(key):
        raise Violation(trial.rule, "LEASE_REVOKE", f"the lease still has its key {key!r}")


class TrialLease:
    """A lease of the binding. `confirmed` has the times of the responses that gave it a TTL."""

    def __init__(self, trial: Trial, reported_ttl: int = REPORTED_TTL) -> None:
        self.trial = trial
        self.reported_ttl = reported_ttl
        self.id = 0
        self.confirmed: list[float] = []

    async def open(self) -> TrialLease:
        trial = self.trial
        trial.inject(self._shorten)
        # Each lease asks for another TTL, because the protocol checker takes an equal body for a
        # retry.
        self.command = trial.adapter.send("lease", ttl=REAL_TTL + len(trial.adapter.replies))
        await trial.expect(self.command, granted=True)
        return self

    def _shorten(self, message: Message) -> None:
        for response in message.frame.responses:
            if response.kind in (Kind.LEASE_GRANT, Kind.LEASE_KEEP_ALIVE) and not response.code:
                decoded = RESPONSE_TYPES[response.kind].FromString(response.body)
                if response.kind == Kind.LEASE_GRANT:
                    self.id = self.id or decoded.ID
                if self.id == decoded.ID and decoded.TTL > 0:
                    self.confirmed.append(monotonic())
                    decoded.TTL = self.reported_ttl
                    response.body = decoded.SerializeToString()

    async def outlives_its_ttl(self) -> bool:
        """Whether it is renewed for longer than a TTL, always in time, and not reported as lost."""
        times = self.confirmed
        replies = self.trial.adapter.replies[self.command]
        await self.trial.wait(
            lambda: replies or times[-1] - times[0] > REPORTED_TTL, "a LEASE_KEEP_ALIVE"
        )
        return not replies and all(b - a < REPORTED_TTL for a, b in pairwise(times))


async def _is_lost_in_time(trial: Trial) -> bool:
    def hold(message: Message) -> None:
        responses = message.frame.responses
        for response in list(responses):
            is_renewal = response.kind == Kind.LEASE_KEEP_ALIVE and not response.code
            if (
                is_renewal
                and lease.id == RESPONSE_TYPES[response.kind].FromString(response.body).ID
            ):
                responses.remove(response)
                message.withheld = not responses
                frame = Frame(Opcode.RESPONSES, responses=[response])
                message.connection.record("held", frame)
                held.append((message.connection, frame))

    held: list[tuple[ProxiedConnection, Frame]] = []
    lease = await TrialLease(trial, DELAYED_TTL).open()
    losses = trial.adapter.replies[lease.command]
    trial.inject(hold)
    await trial.wait(lambda: held or losses, "a LEASE_KEEP_ALIVE")
    if not losses:
        connection, frame = held[0]
        asyncio.get_running_loop().call_later(DELAY_SECONDS, connection.deliver, frame)
        await asyncio.sleep(DELAYED_TTL + GRACE_SECONDS)
        # After this read, a binding that was paused has had time to run its timers.
        await trial.expect(trial.adapter.send("get", key=trial.new_key()), value=None)
    return bool(losses)


async def _outlives_a_queue(trial: Trial, **limits: int) -> None:
    trial.inject(faults.announce(**limits))
    await trial.connect(Rule.RENEW_FIRST)
    for _ in range(TRIES):
        lease = await TrialLease(trial).open()
        with trial.injecting(when(is_response(Kind.PUT), faults.delay(PUT_SECONDS))):
            puts = [trial.start_put(bytes(QUEUED_VALUE_BYTES)) for _ in range(QUEUED_PUTS)]
            is_alive = await lease.outlives_its_ttl()
        await trial.finish(*puts)
        if is_alive:
            return
    raise Violation(
        trial.rule,
        "a LEASE_KEEP_ALIVE that overtakes the waiting puts",
        f"{TRIES} leases were renewed too late, or reported as lost",
    )


async def _outlives_its_ttl(trial: Trial, cut: bool) -> None:
    for _ in range(TRIES):
        lease = await TrialLease(trial).open()
        if cut:
            trial.inject(OneTimeFault(is_request(Kind.LEASE_KEEP_ALIVE), faults.drop_and_cut))
        if await lease.outlives_its_ttl():
            return
    raise Violation(
        trial.rule,
        f"each LEASE_KEEP_ALIVE within {REPORTED_TTL} s of the last",
        f"{TRIES} leases were renewed too late, or reported as lost",
    )
