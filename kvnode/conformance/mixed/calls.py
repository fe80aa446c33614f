"""Random reads and writes, and the checks of their replies.

The replies are compared with the store's history after each test round.

An attempt is in doubt if it got no response, or a code such as a timeout. The binding must then not
report that the write has failed, unless a refusal is marked FINAL.

Every written value is unique, so the history shows how often each write was executed.
"""

from base64 import b64decode
from dataclasses import dataclass, field
from random import Random
from typing import Any

from kvnode.base.codes import AMBIGUOUS, Code, Kind
from kvnode.base.wire.protocol import Limit, State
from kvnode.conformance.adapter import Reply, to_json
from kvnode.conformance.frames import RequestItem, shortened
from kvnode.conformance.mixed.history import StoreHistory
from kvnode.conformance.mixed.network import FaultyNetwork, Label, label_of
from kvnode.conformance.rules import Rule, Violation
from kvnode.conformance.trial import Trial
from kvnode.proto.rpc_pb2 import RangeRequest

CREDIT_BYTES = 2 * Limit.PIECE_BYTES
OP_WEIGHTS = {"put": 9, "get": 5, "txn": 3, "put_batch": 2, "range": 1}
SIZE_WEIGHTS = {10: 170, 3000: 25, Limit.PIECE_BYTES: 4, CREDIT_BYTES + 100: 1}
SHORT_TIMEOUTS_MS = 1, 5, 20, 60, 150
LONG_TIMEOUT_MS = 3_000_000
MISSING_LEASE = 404
FAULTY_SHARE = 0.04


@dataclass
class RandomCall:
    op: str
    fields: dict[str, Any]
    label: Label
    puts: list[dict[str, Any]]
    """Each has `key` and `value`. A read has none."""
    since: int
    """The store had reached this revision when the call was made."""
    may_give_up: bool = False
    id: int = 0
    reply: Reply = field(default_factory=dict)

    @property
    def is_done(self) -> bool:
        return "error" not in self.reply or self.reply.get("code") == Code.APPLIED

    @property
    def is_unknown(self) -> bool:
        return self.reply.get("code") == Code.OUTCOME_UNKNOWN


class RandomCalls:
    """`open` has the calls of this round. `lease` is the ID of a lease that exists."""

    def __init__(
        self,
        trial: Trial,
        history: StoreHistory,
        network: FaultyNetwork,
        random: Random,
        lease: int,
    ) -> None:
        self.trial = trial
        self.history = history
        self.network = network
        self.random = random
        self.lease = lease
        self.open: list[RandomCall] = []
        self.writes: dict[Label, RandomCall] = {}
        self.ops = {op: weight for op, weight in OP_WEIGHTS.items() if trial.adapter.has(op)}

    def may_give_up(self, request: RequestItem) -> bool:
        call = self.writes.get(label_of(request))
        return call.may_give_up if call else request.kind == Kind.LEASE_REVOKE

    # --- making calls -----------------------------------------------------------------------------

    def start_random(self, hurried_share: float) -> RandomCall:
        """Starts a call, perhaps with faults. It has a short deadline with this probability."""
        random = self.random
        call = self._draw()
        if self.trial.adapter.has("deadline"):
            call.may_give_up = random.random() < hurried_share
            call.fields["timeout_ms"] = (
                random.choice(SHORT_TIMEOUTS_MS) if call.may_give_up else LONG_TIMEOUT_MS
            )
        if random.random() < FAULTY_SHARE:
            self.network.plan(random, call.label, write=bool(call.puts), waits=not call.may_give_up)
        return self._start(call)

    def start_plain_put(self, may_give_up: bool = False) -> RandomCall:
        tag = b"<%d>" % len(self.writes)
        put = {"key": self.history.keys[0], "value": tag, "lease": 0, "prev_kv": False}
        since = self.history.acknowledged
        call = RandomCall("put", put, label=tag, puts=[put], since=since, may_give_up=may_give_up)
        return self._start(call)

    def _draw(self) -> RandomCall:
        random = self.random
        history = self.history
        since = self.history.acknowledged
        (op,) = random.choices(list(self.ops), list(self.ops.values()))
        key = random.choice(history.keys)
        tag = b"<%d>" % len(self.writes)
        fields: dict[str, Any]
        if op == "get":
            return RandomCall(op, {"key": key}, label=key, puts=[], since=since)
        if op == "range":
            stale = random.random() < 0.2
            fields = {"prefix": random.choice(history.folders), "serializable": stale}
            if stale:
                since = history.first
            return RandomCall(op, fields, label=Kind.RANGE, puts=[], since=since)
        if op == "put_batch":
            keys = random.choices([*history.keys, b""], k=random.randint(1, 6))
            puts = [{"key": key, "value": b"%s%d" % (tag, n)} for n, key in enumerate(keys)]
            return RandomCall(op, {"puts": puts}, label=tag, puts=puts, since=since)
        (size,) = random.choices(list(SIZE_WEIGHTS), list(SIZE_WEIGHTS.values()))
        fields = {"key": key, "value": tag + random.randbytes(max(size - random.randrange(99), 0))}
        if op == "txn":
            kv = history.states_since(since)[-1].get(key)
            fields["version"] = kv.version if kv else 0
            fields["branch"] = "success" if len(self.writes) % 3 else "failure"
        else:
            fields["lease"] = random.choice([0] * 6 + [self.lease, MISSING_LEASE])
            fields["prev_kv"] = random.random() < 0.3
        return RandomCall(op, fields, label=tag, puts=[fields], since=since)

    def _start(self, call: RandomCall) -> RandomCall:
        call.id = self.trial.adapter.send(call.op, **call.fields)
        self.open.append(call)
        if call.puts:
            self.writes[call.label] = call
        return call

    async def wait(self, *calls: RandomCall) -> None:
        for call in calls:
            self.trial.rule = Rule.DEADLINE if call.may_give_up else Rule.RECONNECT
            call.reply = call.reply or await self.trial.reply(
                call.id, f"a reply to the {call.op} with the id {call.id}"
            )

    # --- checking replies -------------------------------------------------------------------------

    def check_round(self, one_connection: bool) -> None:
        """Checks the open calls. `one_connection`: the proxy has seen all their attempts."""
        for call in self.open:
            if call.puts:
                self.check_write(call)
            elif call.is_done:
                self._check_read(call)
            elif call.is_unknown:
                raise self.violation(call, Rule.OUTCOME, "another code: a read changes nothing")
            if not call.is_done and not call.may_give_up:
                self._check_failure(call, one_connection)
        self.open = []

    def check_write(self, call: RandomCall) -> None:
        """Requires that the reply agrees with the store."""
        stored = [kv for put in call.puts for kv in self.history.by_value[put["value"]]]
        revisions = [kv.mod_revision for kv in stored]
        if len({kv.value for kv in stored}) < len(stored):
            raise self.violation(call, Rule.ONCE, f"one execution, not the revisions {revisions}")
        if not call.is_done:
            if not call.is_unknown and (stored or self._is_in_doubt(call)):
                why = f"it is stored at {revisions}" if stored else "an attempt is in doubt"
                raise self.violation(call, Rule.OUTCOME, f"done or unknown, because {why}")
            return
        wanted = [(put["key"], put.get("lease", 0)) for put in call.puts if put["key"]]
        fields: Reply = {"revision": revisions[0]} if stored else {}
        if call.op == "put_batch":
            fields = {
                "refused": [
                    {"index": index, "code": Code.EMPTY_KEY}
                    for index, put in enumerate(call.puts)
                    if not put["key"]
                ]
            }
        elif call.op == "txn":
            held = fields["succeeded"] = self._condition_held(call, wrote=bool(stored))
            if call.fields["branch"] != ("success" if held else "failure"):
                wanted = []
        actual = [(kv.key, kv.lease) for kv in stored]
        if actual != wanted or revisions != sorted(revisions):
            raise self.violation(
                call,
                Rule.OUTCOME,
                f"the keys and leases {wanted} in this order, "
                f"but the store has {actual} at {revisions}",
            )
        if any(call.reply.get(name) != value for name, value in fields.items()):
            raise self.violation(call, Rule.RESPONSE, f"a reply with {to_json(fields)}")

    def _condition_held(self, call: RandomCall, wrote: bool) -> bool:
        """Whether a transaction's key had its version at the revision that the reply names."""
        revision = call.reply.get("revision") or 0
        if wrote:  # The condition saw the state before the write.
            revision -= 1
        if not call.since <= revision <= self.history.revision:
            raise self.violation(call, Rule.RESPONSE, "the revision of the transaction")
        kv = self.history.states_since(revision)[0].get(call.fields["key"])
        return bool(call.fields["version"] == (kv.version if kv else 0))

    def _is_in_doubt(self, call: RandomCall) -> bool:
        if any(refusal.state & State.FINAL for refusal in self.network.refusals(call.label)):
            return False
        return any(
            attempt.response is None or attempt.response.code in AMBIGUOUS
            for attempt in self.network.attempts[call.label]
        )

    def _check_read(self, call: RandomCall) -> None:
        states = self.history.states_since(call.since)
        if call.op == "get":
            attempts = self.network.attempts[call.label]
            if any(RangeRequest.FromString(attempt.body).serializable for attempt in attempts):
                raise self.violation(call, Rule.BODY, "a RANGE without serializable")
            key = call.fields["key"]
            text = call.reply.get("value")
            value = None if text is None else b64decode(text)
            right = any(value == (keys[key].value if key in keys else None) for keys in states)
        else:
            prefix = call.fields["prefix"]
            returned = list(map(b64decode, call.reply.get("keys", ())))
            right = any(
                returned == sorted(key for key in keys if key.startswith(prefix))
                for keys in reversed(states)
            )
        if not right or "error" in call.reply:
            raise self.violation(
                call,
                Rule.RESPONSE,
                f"what the store had at a revision from {call.since} to {self.history.revision}",
            )

    def _check_failure(self, call: RandomCall, one_connection: bool) -> None:
        """Requires a reason for the failure of a call that had time."""
        refusals = self.network.refusals(call.label)
        codes = {refusal.code for refusal in refusals}
        too_large = len(call.fields.get("value", b"")) > CREDIT_BYTES
        if too_large:
            codes.add(Code.REQUEST_TOO_LARGE)
        if call.puts:
            not_final = too_large or any(not refusal.state & State.FINAL for refusal in refusals)
            may_doubt = not one_connection or self._is_in_doubt(call)
            if self.network.session_lost or (not_final and may_doubt):
                codes.add(Code.OUTCOME_UNKNOWN)
        if not codes:
            raise self.violation(call, Rule.RETRY, "success, because nothing has refused it")
        if call.reply.get("code") not in codes:
            raise self.violation(call, Rule.OUTCOME, f"one of the codes {to_json(sorted(codes))}")

    def violation(self, call: RandomCall, rule: Rule, expected: str) -> Violation:
        """Describes the call's attempts too, because the last steps are those of other calls."""
        lines = [f"the reply {to_json(call.reply)}", f"to {call.op} {to_json(call.fields)}"]
        for attempt in self.network.attempts[call.label]:
            lines += [f"sent {attempt}", f"  got {attempt.response or 'no response'}"]
        return Violation(rule, expected, "\n".join(map(shortened, lines)))
