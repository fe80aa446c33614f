"""Passwords and tokens."""

from kvnode.base.codes import Code
from kvnode.base.wire.protocol import Opcode
from kvnode.conformance import faults
from kvnode.conformance.cluster import GUEST, PASSWORD, USER
from kvnode.conformance.faults import has_opcode, when
from kvnode.conformance.proxy import Message
from kvnode.conformance.rules import Rule
from kvnode.conformance.trial import Trial
from kvnode.conformance.watch_steps import TrialWatch
from kvnode.proto.kvnodepb_pb2 import Hello


async def password(trial: Trial) -> None:
    """Authentication is on, and the first connection is cut."""
    async with trial.authentication():
        await trial.connect(Rule.LOGIN, USER, PASSWORD)
        await trial.put_and_get()
        trial.proxy.cut()
        await trial.put_and_get()


async def wrong_password(trial: Trial) -> None:
    """The password is wrong."""
    async with trial.authentication():
        trial.rule = Rule.WRONG_PASSWORD
        reply = await trial.reply(
            trial.adapter.send(
                "connect", endpoints=trial.proxy.endpoints, user=USER, password="wrong"
            )
        )
        trial.adapter.declare(reply)
        trial.adapter.need("login")
        if "error" not in reply:  # The binding connects at its first request.
            reply = await trial.reply(trial.start_put().id)
        trial.compare(reply, code=Code.AUTH_FAILED)


async def expired_token(trial: Trial) -> None:
    """The token has expired when the binding reconnects."""

    def expire(message: Message) -> None:
        if Hello.FromString(message.frame.body).token:
            faults.refuse(Code.INVALID_AUTH_TOKEN)(message)

    async with trial.authentication():
        await trial.connect(Rule.LOGIN_AGAIN, USER, PASSWORD)
        await trial.put_and_get()
        trial.inject(when(has_opcode(Opcode.HELLO), expire))
        trial.proxy.cut()
        await trial.put_and_get()


async def revoked_login(trial: Trial) -> None:
    """The password is set again, which ends the login of an open connection."""
    async with trial.authentication():
        await trial.connect(Rule.LOGIN_AGAIN, USER, PASSWORD)
        await trial.put_and_get()
        await trial.store.user_change_password(USER, PASSWORD)
        await _put_after_login_ended(trial)


async def revoked_before_watch(trial: Trial) -> None:
    """The login of an open connection ends, and the next request is a watch."""
    async with trial.authentication():
        await trial.connect(Rule.LOGIN_WATCH, USER, PASSWORD)
        await trial.put_and_get()
        await trial.store.user_change_password(USER, PASSWORD)
        await trial.cluster.settled_revision()
        watch = TrialWatch(trial)
        await watch.open()
        await watch.catch_up()


async def enabled_later(trial: Trial) -> None:
    """Authentication is turned on after the binding has connected."""
    await trial.connect(Rule.LOGIN_LATER, USER, PASSWORD)
    await trial.put_and_get()
    async with trial.authentication():
        await _put_after_login_ended(trial)


async def forbidden_watch(trial: Trial) -> None:
    """The user may not read the keys of a watch."""
    async with trial.authentication():
        await trial.connect(Rule.CANCEL_REASON, GUEST, PASSWORD)
        await TrialWatch(trial).fails(Code.PERMISSION_DENIED)


async def enabled_before_watch(trial: Trial) -> None:
    """Authentication is turned on after the binding has connected. The next request is a watch."""
    await trial.connect(Rule.LOGIN_WATCH, USER, PASSWORD)
    await trial.put_and_get()
    async with trial.authentication():
        watch = TrialWatch(trial)
        first = await watch.write()
        await trial.cluster.settled_revision()
        await watch.open(first)
        await watch.catch_up()


async def _put_after_login_ended(trial: Trial) -> None:
    put = trial.start_put()
    reply = await trial.reply(put.id)
    # The session ends with the login. A binding that missed the refusal can't know the outcome.
    missed = any(
        write.unrefused_attempts for body, write in trial.proxy.writes.items() if put.key in body
    )
    if not (missed and reply.get("code") == Code.OUTCOME_UNKNOWN):
        trial.compare(reply)
        await trial.stored(put.key, put.value)
