"""Checks that a binding fails over when members crash, stop, hang or lose their leader.

`Trial.connect` creates the binding's client, and names the rule of the protocol that is tested. If
a later step fails, that rule is reported as broken, together with the case's docstring.
"""

from kvnode.base.codes import Code, Kind
from kvnode.base.wire.protocol import Opcode
from kvnode.conformance import faults
from kvnode.conformance.faults import OneTimeFault, has_opcode, is_request, is_response, when
from kvnode.conformance.frames import Frame
from kvnode.conformance.proxy import ProxiedConnection
from kvnode.conformance.rules import Rule, Violation
from kvnode.conformance.trial import Trial
from kvnode.conformance.watch_steps import TrialWatch

HEARTBEAT_MS = 500


async def dead_endpoints(trial: Trial) -> None:
    """Nothing listens at the first two endpoints."""
    for listener in trial.proxy.listeners[:2]:
        listener.close()
    await trial.connect(Rule.RECONNECT)
    await trial.put_and_get()


async def killed_member(trial: Trial) -> None:
    """The binding's member is killed while puts are pending."""
    await trial.connect(Rule.RECONNECT)
    member = (await _connection_in_use(trial)).member
    # One put is executed, but gets no response. The binding must resend it to another member in
    # the same session, so that it is not executed twice.
    lost = OneTimeFault(is_response(Kind.PUT), faults.drop)
    trial.inject(lost)
    puts = [trial.start_put() for _ in range(50)]
    await trial.wait(lambda: lost.message, "a PUT")
    await trial.cluster.kill(member)
    await trial.finish(*puts)


async def no_leader(trial: Trial) -> None:
    """The binding's member refuses requests with NO_LEADER, and the next one refuses HELLO."""
    await trial.connect(Rule.RETRYABLE)
    member = (await _connection_in_use(trial)).member
    refuse = faults.refuse(Code.NO_LEADER)
    trial.inject(
        when(lambda sent: sent.connection.member == member and bool(sent.frame.requests), refuse),
        OneTimeFault(has_opcode(Opcode.HELLO), refuse),
    )
    await trial.put_and_get()


async def no_quorum(trial: Trial) -> None:
    """Only one member runs, and the binding's first request is a serializable read."""
    key = trial.new_key()
    await trial.store.put(key)
    await trial.cluster.settled_revision()  # the remaining member must have the key
    await trial.cluster.kill(1)
    await trial.cluster.kill(2)
    # Opening a session needs a leader. So the binding must not ask for one until it has a write.
    await trial.connect(Rule.LATE_SESSION)
    await trial.expect(trial.adapter.send("range", prefix=key, serializable=True), keys=[key])


async def leaving(trial: Trial) -> None:
    """The gateway sends LEAVING before its response to a put."""
    notice = Frame(Opcode.LEAVING)
    left = OneTimeFault(is_response(Kind.PUT), lambda put: put.connection.deliver(notice))
    trial.inject(left)
    await trial.connect(Rule.LEAVING)
    await trial.put_and_get()
    connection = (await trial.wait(lambda: left.message, "a PUT")).connection
    get = await trial.sent(is_request(Kind.RANGE), "a RANGE")
    if get.connection is connection:
        raise Violation(
            trial.rule,
            f"on a new connection, {get.frame}",
            f"on connection #{connection.number}, {get.frame}",
        )
    await trial.wait(lambda: connection.closed, "the binding closes the connection")


async def heartbeat(trial: Trial) -> None:
    """The binding only waits for events."""
    trial.inject(faults.announce(heartbeat_ms=HEARTBEAT_MS))
    await trial.connect(Rule.PING)
    await TrialWatch(trial).open()
    await trial.sent(has_opcode(Opcode.PING), Frame(Opcode.PING))


async def silent_member(trial: Trial) -> None:
    """The connection of a watch stays open, but nothing passes any more."""
    watch = TrialWatch(trial)
    with trial.injecting(faults.announce(heartbeat_ms=HEARTBEAT_MS)):
        await trial.connect(Rule.SILENCE)
        await watch.open()
    silent = list(trial.proxy.connections)
    trial.inject(when(lambda message: message.connection in silent, faults.drop))
    await watch.catch_up()  # writes a key, whose event can only arrive on a new connection


async def _connection_in_use(trial: Trial) -> ProxiedConnection:
    await trial.put_and_get()
    return (await trial.sent(is_request(Kind.PUT), "a PUT")).connection
