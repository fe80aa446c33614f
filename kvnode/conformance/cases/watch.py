"""A watch reports each event once and in order."""

import struct
from dataclasses import replace

from kvnode.base.codes import Code, Kind
from kvnode.base.wire.protocol import Limit, Opcode, State
from kvnode.conformance import faults
from kvnode.conformance.faults import OneTimeFault, is_response, when
from kvnode.conformance.frames import Frame
from kvnode.conformance.proxy import Message
from kvnode.conformance.rules import Rule
from kvnode.conformance.trial import Trial
from kvnode.conformance.watch_steps import TrialWatch, maybe_watch_request, watch_response

LARGE_VALUE = b"v" * (2 * Limit.PART_BYTES + 1000)
TESTED_WINDOW_BYTES_MAX = 64 << 20


async def events(trial: Trial) -> None:
    """Keys are written, and then deleted in one revision."""
    watch = await _open(trial, Rule.STREAM)
    await watch.write(b"")
    await trial.store.put(trial.prefix[:-1] + b"0", b"the first key after the prefix")
    await watch.catch_up()
    deleted = await trial.store.delete(trial.prefix, prefix=True, prev_kv=True)
    for kv in deleted.prev_kvs:
        await trial.expect(watch.id, type="DELETE", revision=deleted.revision, key=kv.key)


async def split_message(trial: Trial) -> None:
    """An event arrives in three parts."""
    watch = await _open(trial, Rule.JOIN)
    await watch.write(LARGE_VALUE)
    await watch.catch_up()


async def window(trial: Trial) -> None:
    """The events are larger in total than the stream's flow-control window."""
    watch = await _open(trial, Rule.TAKEN)
    _, request = await watch.creation()
    for _ in range(min(request.window, TESTED_WINDOW_BYTES_MAX) // len(LARGE_VALUE) + 1):
        await watch.write(LARGE_VALUE)
    if 0 < request.window <= TESTED_WINDOW_BYTES_MAX:
        taken = Frame(Opcode.TAKEN, body=struct.pack("<II", request.id, request.window))
        await trial.sent(faults.has_opcode(Opcode.TAKEN), f"a frame such as {taken}")
    await watch.catch_up()


async def cancel(trial: Trial) -> None:
    """The program ends its watch."""
    watch = await _open(trial, Rule.CANCEL)
    message, request = await watch.creation()
    await trial.expect(trial.adapter.send("cancel", watch=watch.id))
    wanted = Frame(Opcode.CANCEL, body=request.id.to_bytes(4, "little"))

    def cancels(sent: Message) -> bool:
        if sent.frame.opcode == wanted.opcode and sent.frame.body == wanted.body:
            return True
        return maybe_watch_request(sent, "cancel_request") is not None

    await trial.wait(
        lambda: message.connection.closed or any(map(cancels, trial.proxy.sent)), wanted
    )
    await trial.put_and_get()


async def resume_after_event(trial: Trial) -> None:
    """The connection is cut after an event, and keys change meanwhile."""
    watch = await _open(trial, Rule.RESUME)
    await _resumes_at(watch, await watch.catch_up() + 1)


async def resume_before_event(trial: Trial) -> None:
    """The connection is cut before the first event, and keys change meanwhile."""
    revision = await trial.cluster.settled_revision()
    await _resumes_at(await _open(trial, Rule.RESUME), revision + 1)


async def resume_in_history(trial: Trial) -> None:
    """A watch of old revisions is cut between `created` and its first event."""

    def drop_events(message: Message) -> None:
        responses = message.frame.responses
        responses[:] = [response for response in responses if not watch_response(response).events]
        message.withheld = not responses

    await trial.connect(Rule.RESUME)
    watch = TrialWatch(trial)
    first = await watch.write()
    await watch.write()
    await trial.cluster.settled_revision()
    with trial.injecting(when(is_response(Kind.WATCH), drop_events)):
        await watch.open(first)
    await _resumes_at(watch, first)


async def resume_after_old_progress(trial: Trial) -> None:
    """A member that lags reports progress up to a revision before the last event."""
    created = OneTimeFault(_is_created, lambda _: None)
    trial.inject(created)
    watch = await _open(trial, Rule.FORWARD)
    first = await watch.write()
    last = await watch.catch_up()
    await _report_progress(trial, created, first - 1)
    await _resumes_at(watch, last + 1)


async def resume_in_future(trial: Trial) -> None:
    """A watch starts at a future revision, and gets a progress response before that."""
    created = OneTimeFault(_is_created, lambda _: None)
    trial.inject(created)
    await trial.connect(Rule.FORWARD)
    now = await trial.cluster.settled_revision()
    watch = TrialWatch(trial)
    await watch.open(now + 2)
    await _report_progress(trial, created, now)
    with watch.disconnected():
        await trial.store.put(trial.new_key(), b"before the watch starts")
    await watch.expect_creation(start_revision=now + 2)
    await watch.catch_up()


async def resume_in_split_message(trial: Trial) -> None:
    """The connection is cut after the first part of an event."""

    def is_split(message: Message) -> bool:
        return any(response.state & State.PART for response in message.frame.responses)

    def cut_after_first_part(message: Message) -> None:
        message.connection.deliver(replace(message.frame, responses=message.frame.responses[:1]))
        faults.drop_and_cut(message)

    watch = await _open(trial, Rule.RESUME)
    trial.inject(OneTimeFault(is_split, cut_after_first_part))
    await watch.write(LARGE_VALUE)
    await watch.catch_up()


async def resume_after_no_leader(trial: Trial) -> None:
    """The stream ends with NO_LEADER, and its connection stays open."""

    def rename_cancellation(message: Message) -> None:
        for response in message.frame.responses:
            if response.code == Code.CANCELLED:
                response.code = Code.NO_LEADER
                response.body = b""

    watch = await _open(trial, Rule.RESUME)
    await watch.catch_up()
    message, request = await watch.creation()
    trial.inject(rename_cancellation)
    message.connection.forward(Frame(Opcode.CANCEL, body=request.id.to_bytes(4, "little")))
    watch.on_stream_ended(created_by=message)
    await watch.creation()
    await watch.catch_up()


def _is_created(message: Message) -> bool:
    return any(watch_response(response).created for response in message.frame.responses)


async def _report_progress(trial: Trial, created: OneTimeFault, revision: int) -> None:
    """Sends a progress response for the watch that `created` has seen."""
    message = await trial.wait(lambda: created.message, "a WATCH")
    item = next(
        response for response in message.frame.responses if watch_response(response).created
    )
    progress = watch_response(item)
    progress.ClearField("created")
    progress.header.revision = revision
    responses = [replace(item, body=progress.SerializeToString())]
    message.connection.deliver(Frame(Opcode.RESPONSES, responses=responses))
    # This response follows the progress response, so the binding has read it.
    await trial.expect(trial.adapter.send("get", key=trial.new_key()), value=None)


async def _open(trial: Trial, rule: Rule) -> TrialWatch:
    await trial.connect(rule)
    watch = TrialWatch(trial)
    await watch.open()
    return watch


async def _resumes_at(watch: TrialWatch, revision: int) -> None:
    with watch.disconnected():
        await watch.write()
    await watch.expect_creation(start_revision=revision)
    await watch.catch_up()
