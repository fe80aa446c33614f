"""A slow link is not a dead one."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from kvnode.base.protocol import Limit
from kvnode.conformance import faults
from kvnode.conformance.rules import Rule, Violation
from kvnode.conformance.trial import Trial

HEARTBEAT_MS = 500
PIECE_SECONDS = 0.1
VALUE = b"v" * 30 * Limit.PIECE_BYTES
TRIES = 3
"""A binding on a busy machine may lose a connection by chance, but not every time."""


async def request(trial: Trial) -> None:
    """A put takes 3 s to reach the member."""
    await _keeps_connection(trial, lambda: trial.finish(trial.start_put(VALUE)))


async def response(trial: Trial) -> None:
    """The response to a get takes 3 s to arrive."""
    key = trial.new_key()
    await trial.store.put(key, VALUE)
    await _keeps_connection(
        trial, lambda: trial.expect(trial.adapter.send("get", key=key), value=VALUE))


async def _keeps_connection(trial: Trial, transfer: Callable[[], Awaitable[None]]) -> None:
    trial.inject(faults.announce(heartbeat_ms=HEARTBEAT_MS))
    trial.proxy.piece_seconds = PIECE_SECONDS
    await trial.connect(Rule.SLOW)
    await trial.put_and_get()
    for _ in range(TRIES):
        connections = len(trial.proxy.connections)
        await transfer()
        if len(trial.proxy.connections) == connections:
            return
    raise Violation(trial.rule, "one connection for the whole transfer",
                    f"a new connection during each of {TRIES} transfers")
