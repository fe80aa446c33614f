"""A transaction is executed once, and its caller learns which branch it took."""

from dataclasses import replace

from kvnode.base.codes import Code, Kind
from kvnode.conformance import faults
from kvnode.conformance.faults import OneTimeFault, is_response, when
from kvnode.conformance.proxy import Message
from kvnode.conformance.rules import Rule
from kvnode.conformance.trial import Trial
from kvnode.proto.rpc_pb2 import TxnResponse


async def branches(trial: Trial) -> None:
    """A condition holds, and then no longer does."""
    await trial.connect(Rule.RESPONSE)
    key = trial.new_key()
    await _succeeds(trial, key)
    await trial.expect(_create(trial, key, b"second"), succeeded=False)
    await trial.stored(key, b"first")


async def lost_response(trial: Trial) -> None:
    """The connection is cut after a transaction was executed. A second run would fail."""
    trial.inject(OneTimeFault(is_response(Kind.TXN), faults.drop_and_cut))
    await trial.connect(Rule.RESEND)
    await _succeeds(trial, trial.new_key())


async def applied(trial: Trial) -> None:
    """Two transactions get the code APPLIED, and only one of them has succeeded."""

    def keep_outcome(message: Message) -> None:
        responses = message.frame.responses
        for index, response in enumerate(responses):
            if response.kind == Kind.TXN and not response.code:
                outcome = TxnResponse.FromString(response.body)
                outcome.ClearField("responses")
                body = outcome.SerializeToString()
                responses[index] = replace(response, code=Code.APPLIED, body=body)

    trial.inject(when(is_response(Kind.TXN), keep_outcome))
    await trial.connect(Rule.BRANCH)
    key = trial.new_key()
    await trial.expect(_create(trial, key, b"first"), code=Code.APPLIED, succeeded=True)
    await trial.expect(_create(trial, key, b"second"), code=Code.APPLIED, succeeded=False)


def _create(trial: Trial, key: bytes, value: bytes) -> int:
    return trial.adapter.send("txn", key=key, version=0, value=value, branch="success")


async def _succeeds(trial: Trial, key: bytes) -> None:
    reply = await trial.reply(_create(trial, key, b"first"))
    trial.compare(reply, succeeded=True)
    trial.compare(reply, revision=await trial.stored(key, b"first"))
