"""A slow link is not a dead one."""

from collections.abc import Awaitable, Callable

from kvnode.base.codes import Kind
from kvnode.base.wire.protocol import Limit, Opcode
from kvnode.conformance import faults
from kvnode.conformance.faults import has_opcode, is_response, when
from kvnode.conformance.rules import Rule, Violation
from kvnode.conformance.trial import TRIES, Trial
from kvnode.conformance.watch_steps import TrialWatch

HEARTBEAT_MS = 500
PIECE_SECONDS = 0.1
VALUE = b"v" * 30 * Limit.PIECE_BYTES
HELLO_SECONDS = 1.2
EXECUTION_SECONDS = 1.0


async def request(trial: Trial) -> None:
    """A put takes 3 s to reach the member."""
    await _keeps_connection(trial, lambda: trial.finish(trial.start_put(VALUE)))


async def response(trial: Trial) -> None:
    """The response to a get takes 3 s to arrive."""
    key = trial.new_key()
    await trial.store.put(key, VALUE)
    await _keeps_connection(
        trial, lambda: trial.expect(trial.adapter.send("get", key=key), value=VALUE)
    )


async def event(trial: Trial) -> None:
    """An event takes 3 s to arrive, and the response to a get waits for it."""

    async def transfer() -> None:
        watch = TrialWatch(trial)
        await watch.open(await watch.write(VALUE))
        await trial.expect(trial.adapter.send("get", key=trial.new_key()), value=None)
        await watch.catch_up()
        await trial.expect(trial.adapter.send("cancel", watch=watch.id))

    await _keeps_connection(trial, transfer)


async def handshake(trial: Trial) -> None:
    """There is one endpoint, and each HELLO_OK takes more than a second."""
    del trial.proxy.endpoints[1:]
    trial.inject(when(has_opcode(Opcode.HELLO_OK), faults.delay(HELLO_SECONDS)))
    await trial.connect(Rule.SLOW_HELLO)
    await trial.expect(trial.adapter.send("get", key=trial.new_key()), value=None)


async def execution(trial: Trial) -> None:
    """Each attempt at a put takes four heartbeats, while PONGs arrive at once."""
    trial.inject(
        faults.announce(heartbeat_ms=int(EXECUTION_SECONDS * 1000 / 4)),
        when(is_response(Kind.PUT), faults.delay(EXECUTION_SECONDS)),
    )
    await trial.connect(Rule.PATIENCE)
    await trial.finish(trial.start_put())


async def _keeps_connection(trial: Trial, transfer: Callable[[], Awaitable[None]]) -> None:
    trial.inject(faults.announce(heartbeat_ms=HEARTBEAT_MS))
    trial.proxy.slow_down(PIECE_SECONDS)
    await trial.connect(Rule.SLOW)
    await trial.put_and_get()
    for _ in range(TRIES):
        connections = len(trial.proxy.connections)
        await transfer()
        if len(trial.proxy.connections) == connections:
            return
    raise Violation(
        trial.rule,
        "one connection for the whole transfer",
        f"a new connection during each of {TRIES} transfers",
    )
