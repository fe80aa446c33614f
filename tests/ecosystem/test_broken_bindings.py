"""Puts one bug at a time into the JavaScript binding. The right case must name the right rule."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from kvnode.conformance import cases
from kvnode.conformance.cases import refusals
from kvnode.conformance.cluster import temporary_cluster
from kvnode.conformance.mixed import leases
from kvnode.conformance.rules import Rule, Violation
from kvnode.conformance.runner import run_case
from kvnode.conformance.transcript import Transcript
from tests.ecosystem import programs
from tests.ecosystem.suite import need


class Bug(NamedTuple):
    case: str
    rule: Rule
    right: str
    wrong: str
    missing: str = ""
    """If the bug is an omission: words from the step that the case waits for in vain."""
    second_rule: Rule | None = None
    """The bug breaks this rule too. Random faults decide which of the two is seen first."""


class ImpatientTranscript(Transcript):
    """Shortens only the wait that can't succeed, so a slow machine fails no other step."""

    def __init__(self, missing: str) -> None:
        super().__init__(timeout_seconds=0)
        self.missing = missing

    async def wait(self, find: Callable[[], Any], rule: Rule, expected: object) -> Any:
        self.timeout_seconds = 4 if self.missing and self.missing in str(expected) else 120
        return await super().wait(find, rule, expected)


REQUEUE = "this.#unsent = new SendQueue(this.#requests.values());"
MIXED = "mixed/random-calls"
BUGS = {
    "matches responses by order": Bug(
        "framing/response-order",
        Rule.ANY_ORDER,
        "this.#requests.get(id)",
        "[...this.#requests.values()][0]",
    ),
    "accepts extra bytes": Bug(
        "framing/malformed", Rule.WELL_FORMED, "offset !== items.length", "false", "closes"
    ),
    "leaves its session open": Bug(
        "framing/goodbye", Rule.CLOSE, "if (session) await", "if (false) await", "SESSION_CLOSE"
    ),
    "logs in only once": Bug(
        "login/password", Rule.LOGIN, "{ token: this.#token }", "(this.#login = {})"
    ),
    "keeps an expired token": Bug(
        "login/expired-token", Rule.LOGIN_AGAIN, "this.#token = '';", ";", "command 4"
    ),
    "overruns the window by one": Bug(
        "batches/window", Rule.WINDOW, "this.#lowestOpen() >=", "this.#lowestOpen() >"
    ),
    "counts only bodies as credit": Bug(
        "batches/credit", Rule.CREDIT, "REQUEST_HEAD_BYTES + body.length", "body.length"
    ),
    "ignores CREDIT": Bug(
        "batches/lowered-credit", Rule.CREDIT, "case Opcode.CREDIT:", "case null:"
    ),
    "renumbers resent writes": Bug(
        "resending/lost-response",
        Rule.RESEND,
        REQUEUE,
        REQUEUE + "for (const request of this.#unsent) request.sequence = 0n;",
    ),
    "waits for ever": Bug(
        "resending/late-response", Rule.LATE, "++attempt.pongs", "0", "PUT sequence=1"
    ),
    "releases open sequences": Bug(
        "resending/lowest-open", Rule.LOWEST_OPEN, "return lowest;", "return this.#lastSequence;"
    ),
    "resends in a new session": Bug(
        "resending/busy-session-ends", Rule.RESEND, "if (request.attemptsInDoubt > 0)", "if (0)"
    ),
    "hides the revision of an executed write": Bug(
        "resending/applied", Rule.APPLIED, "revision: header?.revision, ", ""
    ),
    "takes any refusal for final": Bug(
        "resending/refused-retry", Rule.IN_DOUBT, "if (final) request", "request"
    ),
    "takes no refusal for final": Bug(
        "resending/lost-refusal", Rule.FINAL, "if (final) request", "if (false) request"
    ),
    "ignores the cluster ID": Bug(
        "restore/other-cluster", Rule.REPLACED, "||= cluster_id", "= cluster_id", "ends the watch"
    ),
    "ignores an older state": Bug(
        "restore/older-state", Rule.REPLACED, "revision >= seen", "true", "ends the watch"
    ),
    "fails on a member that lags": Bug(
        "restore/lagging-member", Rule.REPLACED, "header.revision < seen", "header.revision"
    ),
    "stays with one member": Bug(
        "failover/killed-member", Rule.RECONNECT, "this.#position++", "0", "command 4"
    ),
    "gives up without a leader": Bug("failover/no-leader", Rule.RETRYABLE, "Code.NO_LEADER,", ""),
    "asks for no proof": Bug("curve/silence", Rule.PROOF_FIRST, "this.#awaitsProof = true;", ""),
    "sends HELLO before the proof": Bug(
        "curve/silence", Rule.PROOF_FIRST, "else sendHello();", "sendHello();"
    ),
    "reuses its routing id": Bug(
        "curve/empty-proof", Rule.RANDOM_ID, "randomBytes(16)", "Buffer.alloc(16)"
    ),
    "accepts any proof": Bug("curve/wrong-proof", Rule.PROOF_FIRST, "hasId && ", ""),
    "believes an ERROR before the proof": Bug(
        "curve/error",
        Rule.PROOF,
        "if (!isProof(",
        "this.#receive(join(frame)); if (!isProof(",
    ),
    "ignores LEAVING": Bug("failover/leaving", Rule.LEAVING, "case Opcode.LEAVING:", "case null:"),
    "sends no PING": Bug(
        "failover/heartbeat", Rule.PING, "this.#onHeartbeat(), limits", "{}, limits", "PING"
    ),
    "tolerates silence": Bug(
        "failover/silent-member", Rule.SILENCE, "++this.#silentHeartbeats", "0", "revision"
    ),
    "sends long messages whole": Bug(
        "framing/large-value", Rule.PIECES, "frame.length <= PIECE_BYTES", "true"
    ),
    "hears only whole messages": Bug(
        "slow/response",
        Rule.SLOW,
        "this.#silentHeartbeats = 0;\n        const message = join(frame);",
        "const message = join(frame); if (message) this.#silentHeartbeats = 0;",
    ),
    "times each attempt": Bug(
        "slow/request",
        Rule.SLOW,
        "this.#creditUsed += item.length;",
        "this.#creditUsed += item.length; setTimeout("
        "() => this.#pending.has(request.id) && this.#giveUp(), 2000 * request.patience);",
    ),
    "does not join parts": Bug(
        "watch/split-message", Rule.JOIN, "if (continues) return;", "", "revision"
    ),
    "sends no TAKEN": Bug(
        "watch/window", Rule.TAKEN, "this.#link.taken(this.#stream, bytes)", "", "TAKEN"
    ),
    "repeats the last event": Bug(
        "watch/resume-after-event", Rule.RESUME, "kv.mod_revision + 1n", "kv.mod_revision"
    ),
    "resumes without its options": Bug(
        "watch/resume-after-event",
        Rule.RESUME,
        "{ create_request: this.#wanted });",
        "{ create_request: this.#wanted }); delete this.#wanted.prev_kv;",
    ),
    "resumes from now": Bug(
        "watch/resume-before-event", Rule.RESUME, "created ? !start", "created ? false"
    ),
    "skips old events": Bug(
        "watch/resume-in-history", Rule.RESUME, "created ? !start", "created ? true"
    ),
    "hides a compaction": Bug(
        "compaction/while-disconnected",
        Rule.COMPACTED,
        "this.#fail(new KvnodeError(Code.COMPACTED, detail))",
        "this.#resumeAt(compact_revision), this.#stream.connection.close()",
    ),
    "ignores progress": Bug(
        "compaction/idle-watch", Rule.PROGRESS, "header.revision >= start", "false"
    ),
    "forgets that a refusal may leave a write in doubt": Bug(
        "refusals/maybe", Rule.DOUBT, " && !AMBIGUOUS.has(code)", ""
    ),
    "misses one code that leaves a write in doubt": Bug(
        "refusals/maybe", Rule.DOUBT, " Code.TRANSFER_TIMEOUT,", ""
    ),
    "takes one code that says again for final": Bug(
        "refusals/again", Rule.RETRY, " Code.QUARANTINED,", ""
    ),
    "takes a refused HELLO for final": Bug(
        "refusals/again-for-hello", Rule.RETRY, " && !RETRY.has(error.code)", ""
    ),
    "does not reopen a refused watch": Bug(
        "refusals/again-for-watch",
        Rule.RETRY,
        "(RETRY.has(code) ||",
        "((RETRY.has(code) && !request.kind.stream) ||",
    ),
    "follows progress backwards": Bug(
        "watch/resume-after-old-progress", Rule.FORWARD, "header.revision >= start", "true"
    ),
    "resumes before its start": Bug(
        "watch/resume-in-future", Rule.FORWARD, "header.revision >= start", "true"
    ),
    "reconnects without a pause": Bug(
        "refusals/pause-after-lost-connections", Rule.PAUSE, "PAUSE_MS = 100", "PAUSE_MS = 0"
    ),
    "retries without a pause": Bug(
        "refusals/pause-after-again",
        Rule.PAUSE,
        "this.#connection.leave();",
        "this.#unsent.add(request);",
    ),
    "waits for credit that never comes": Bug(
        "refusals/too-large", Rule.SIZE, "connection.isTooLarge(request)", "false", '"code": 14'
    ),
    "sends without a size check": Bug(
        "refusals/too-large",
        Rule.CREDIT,
        "if (connection.isTooLarge(request)) {",
        "connection.hasCreditFor = () => true; if (false) {",
    ),
    "always asks for a session": Bug(
        "failover/no-quorum",
        Rule.LATE_SESSION,
        "client_name: 'kvnode-js',",
        "want_session: true,",
        '"keys"',
    ),
    "never waits longer for HELLO_OK": Bug(
        "slow/handshake", Rule.SLOW_HELLO, "LAST_HELLO_MS = 8000", "LAST_HELLO_MS = 1000", "null"
    ),
    "never waits longer for a response": Bug(
        "slow/execution", Rule.PATIENCE, "patience *= 2", "patience *= 1", "command 2"
    ),
    "increments 0xff": Bug("prefixes/ends-in-ff", Rule.PREFIX, "byte < 0xff", "true"),
    "reads from the empty key": Bug(
        "prefixes/empty", Rule.EMPTY_PREFIX, "? prefix : '\\0'", "? prefix : ''"
    ),
    "hides the branch of a transaction": Bug(
        "transactions/applied", Rule.BRANCH, "?.revision, succeeded }", "?.revision }"
    ),
    "takes every transaction for a read": Bug(
        "transactions/lost-response", Rule.NO_SESSION, "isReadOnly(message) ?", "true ?"
    ),
    "renews too late": Bug("leases/renewal", Rule.RENEW, "PER_TTL = 3", "PER_TTL = 0.9"),
    "queues its keep-alives behind writes": Bug(
        "leases/puts-wait-for-credit", Rule.RENEW_FIRST, "kind === KINDS.LEASE_KEEP_ALIVE", "false"
    ),
    "lists each page at another revision": Bug(
        "mirror/changed-while-listing", Rule.MIRROR_LIST, "request.revision = header.revision;", ""
    ),
    "keeps deleted keys after a new list": Bug(
        "mirror/compacted", Rule.MIRROR_AGAIN, "!stored.has(key)", "false"
    ),
    "mirrors another cluster without a new list": Bug(
        "mirror/other-cluster", Rule.MIRROR_AGAIN, "||= cluster_id", "= cluster_id"
    ),
    "mirrors an older state without a new list": Bug(
        "mirror/older-state", Rule.MIRROR_AGAIN, "revision >= seen", "true"
    ),
    "does not wait for a revision": Bug(
        "mirror/own-write", Rule.MIRROR_WAIT, "this.#revision >= wanted", "true"
    ),
    "trusts the revision of a stale mirror": Bug(
        "mirror/stale-wait", Rule.MIRROR_STALE_WAIT, "!this.stale || this.#closed", "true"
    ),
    "gives up on a page that is too large": Bug(
        "mirror/large-values", Rule.MIRROR_PAGE, "request.limit === 1", "true"
    ),
    "asks for progress only once": Bug(
        "mirror/other-keys",
        Rule.MIRROR_PROGRESS,
        "askAfter(Math.min(2 * ms, LAST_PROGRESS_MS));",
        "",
        "a view of revision",
    ),
    "ignores TTL 0": Bug(
        "leases/revoked",
        Rule.LEASE_GONE,
        "if (TTL <= 0n) throw",
        "if (TTL <= 0n) return this.#renewed(sent, 2); if (false) throw",
        "lost",
    ),
    "trusts a lease for ever": Bug(
        "leases/unreachable",
        Rule.LEASE_EXPIRED,
        "#aliveUntil = sent + ms",
        "#aliveUntil = Infinity",
        "lost",
    ),
    "counts a TTL from the response": Bug(
        "leases/delayed-renewal",
        Rule.LEASE_START,
        "#aliveUntil = sent + ms",
        "#aliveUntil = performance.now() + ms",
    ),
    "gives a cancelled watch no code": Bug(
        "login/forbidden-watch", Rule.CANCEL_REASON, "['permission denied',", "['no such text',"
    ),
    "rejects unknown opcodes": Bug(
        "unknown/opcode", Rule.UNKNOWN_OPCODE, "case Opcode.ERROR:", "case 15: break; default:"
    ),
    "reads the opcode with the flags": Bug(
        "unknown/flags", Rule.UNKNOWN_FLAGS, "readUInt8(4)", "readUInt32LE(4)", "command 2"
    ),
    "reports a write as not done at its deadline": Bug(
        MIXED, Rule.OUTCOME, "const inDoubt =", "const inDoubt = error.code !== Code.TIMEOUT &&"
    ),
    "reports an unsent write as unknown": Bug(
        MIXED,
        Rule.OUTCOME,
        "const inDoubt =",
        "const inDoubt = (error.code === Code.TIMEOUT && request.kind.write) ||",
    ),
    "sends a write after its deadline": Bug(
        MIXED,
        Rule.OUTCOME,
        "const expire = () => this.#giveUp(request, ",
        "const expire = () => (request.connection ? this.#giveUp.bind(this, request) "
        ": request.fail)(",
    ),
    "forgets its doubt after a code that says again": Bug(
        MIXED,
        Rule.OUTCOME,
        "this.#lastFailure = error.message;",
        "if (!AMBIGUOUS.has(code) && !evicted) request.attemptsInDoubt = 0;",
    ),
    "reopens only its first watch": Bug(
        MIXED,
        Rule.RESUME,
        REQUEUE,
        "{" + REQUEUE + "[...this.#unsent].filter(one => "
        "one.kind.stream && one.deadline._destroyed).slice(1)"
        ".forEach(one => this.#unsent.delete(one)) }",
        "revision",
    ),
    "looks for writes only in the first branch": Bug(
        MIXED, Rule.NO_SESSION, "[...success, ...failure]", "success", second_rule=Rule.OUTCOME
    ),
    "renews a lease only once": Bug(
        MIXED, Rule.RENEW, "this.#wait(this.#renewAt);", "this.#wait(Infinity);"
    ),
}
Judge = Callable[[str, Path, str], None]


@pytest.fixture(scope="module")
def judge() -> Iterator[Judge]:
    """Runs a case with an adapter and `Bug.missing`, always on the same cluster."""
    with asyncio.Runner() as runner:
        stack = AsyncExitStack()
        cluster = runner.run(stack.enter_async_context(temporary_cluster()))
        yield lambda case, adapter, missing: runner.run(
            run_case(cases.ALL[case], cluster, ["node", str(adapter)], ImpatientTranscript(missing))
        )
        runner.run(stack.aclose())


@pytest.mark.clients(seconds=20)
@pytest.mark.parametrize("bug", BUGS.values(), ids=BUGS)
def test_bug_is_found(
    bug: Bug, judge: Judge, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    package = Path(str(need(programs.javascript_binding, tmp_path)))
    (source,) = (path for path in package.glob("src/*.js") if bug.right in path.read_text())
    source.write_text(source.read_text().replace(bug.right, bug.wrong))
    adapter = package / "tools" / "adapter.js"
    monkeypatch.setattr(leases, "QUICK_ROUNDS", 0)  # A busy machine must not excuse a bug.
    judge("framing/put-and-get", adapter, "")
    with pytest.raises(Violation) as caught:
        judge(bug.case, adapter, bug.missing)
        if bug.rule is Rule.PAUSE:
            # A busy machine makes pauses of its own. Ask for nearly the intact binding's 100 ms.
            monkeypatch.setattr(refusals, "PAUSE_SECONDS_MIN", 0.09)
            for _ in range(30):
                judge(bug.case, adapter, bug.missing)
    print(caught.value)
    assert caught.value.rule in (bug.rule, bug.second_rule)
    assert ("not seen within 4 s" in str(caught.value)) == bool(bug.missing)
