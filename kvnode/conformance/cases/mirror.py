"""Mirrors: copies of a prefix in the binding's memory.

Each view of a mirror must equal the store's keys at the revision that it reports.
"""

import asyncio
from base64 import b64decode
from collections.abc import Sequence
from time import monotonic

from kvnode.base.codes import Code, Kind
from kvnode.conformance import faults
from kvnode.conformance.adapter import Reply, to_json
from kvnode.conformance.faults import OneTimeFault, is_response
from kvnode.conformance.frames import RESPONSE_TYPES, ResponseItem, shortened
from kvnode.conformance.proxy import Message
from kvnode.conformance.rules import Rule, Violation
from kvnode.conformance.trial import Trial
from kvnode.conformance.watch_steps import (
    disconnected,
    drop_progress,
    drop_responses,
    progress_revision,
    rewrite_headers,
    watch_response,
)
from kvnode.proto.rpc_pb2 import RangeRequest

MANY_KEYS = 2500
"""kvnode's clients list these in three pages."""
PAGE_KEYS_MAX = 3
"""So many keys fit into a response in the case of large values."""
POLL_SECONDS = 0.02
ALL_WATCHES = -1
"""The watch ID in the response to a progress request."""
Values = dict[bytes, bytes]


async def changes(trial: Trial) -> None:
    """Keys are created, changed and deleted. Some are empty or binary."""
    await trial.connect(Rule.MIRROR_WHOLE)
    await trial.store.put(trial.prefix[:-1] + b"0", "the first key after the prefix")
    mirror = await _TrialMirror(trial).open({b"kept": b"", b"\xff\0": b"\xfe", b"gone": b"1"})
    await mirror.view()
    await mirror.view(await mirror.write({b"\xff\0": b"\xff", b"new": b""}, deletes=[b"gone"]))


async def changed_while_listing(trial: Trial) -> None:
    """Many keys change after the first response of a long list."""
    await trial.connect(Rule.MIRROR_LIST)
    mirror = _TrialMirror(trial)
    names = [b"%04d" % number for number in range(MANY_KEYS)]
    await mirror.write(dict.fromkeys(names, b"old"))
    first_page = OneTimeFault(is_response(Kind.RANGE), faults.drop)
    trial.inject(first_page)
    mirror.start()
    page = await trial.wait(lambda: first_page.message, "a RANGE")
    revision = await mirror.write(dict.fromkeys(names, b"new"))
    page.connection.deliver(page.frame)
    await trial.expect(mirror.id)
    # The events soon repair a list that mixes revisions, so only the requests show that for sure.
    for frame in (message.frame for message in trial.proxy.sent):
        for request in frame.requests:
            if request.kind == Kind.RANGE:
                read = RangeRequest.FromString(request.body)
                if read.key > trial.prefix and not read.revision:
                    raise Violation(trial.rule, "a page with a revision", frame.only(request))
    await mirror.view(revision)


async def large_values(trial: Trial) -> None:
    """A page of more than a few keys is refused, as if their values filled a response."""
    await trial.connect(Rule.MIRROR_PAGE)
    trial.inject(faults.when(_asks_for_a_large_page, faults.refuse(Code.REQUEST_TOO_LARGE)))
    mirror = await _TrialMirror(trial).open({b"%d" % number: b"large" for number in range(10)})
    await mirror.view()


async def whole_revisions(trial: Trial) -> None:
    """The mirror is read while revisions arrive that each need several responses."""
    await trial.connect(Rule.MIRROR_WHOLE)
    mirror = await _TrialMirror(trial).open({})
    for digit in b"123":
        values = {b"%d" % number: bytes([digit]) * 3000 for number in range(100)}
        revision = await mirror.write(values)
        views = [mirror.request_view(wanted) for wanted in (0, 0, revision)]
        for view in views:
            mirror.check(await trial.reply(view))


async def own_write(trial: Trial) -> None:
    """The program waits for its own put, whose event arrives only on the next connection."""
    await trial.connect(Rule.MIRROR_WAIT)
    mirror = await _TrialMirror(trial).open({})
    with trial.injecting(drop_responses(lambda item: item.kind == Kind.WATCH)):
        put = trial.start_put()
        revision = (await trial.reply(put.id)).get("revision", 0)
        mirror.states[revision] = {put.key: put.value}
        waiting = mirror.request_view(revision)
        # After this read, a binding that doesn't wait has had time to reply.
        await trial.expect(trial.adapter.send("get", key=put.key), value=put.value)
        trial.proxy.cut()
    mirror.check(await trial.reply(waiting))


async def other_keys(trial: Trial) -> None:
    """The program waits for a revision that changed only other keys. One answer is lost."""
    await trial.connect(Rule.MIRROR_PROGRESS)
    mirror = await _TrialMirror(trial).open({b"a": b"1"})
    # The test cluster sends progress five times a second, and a real one every ten minutes.
    trial.inject(drop_responses(_is_unrequested_progress))
    revision = (await trial.store.put("other")).revision

    def reports_it(message: Message) -> bool:
        return any(progress_revision(item) >= revision for item in message.frame.responses)

    trial.inject(OneTimeFault(reports_it, drop_progress))
    await mirror.view(revision)


async def outage(trial: Trial) -> None:
    """Keys change while the mirror is disconnected, and the program waits for them."""
    await trial.connect(Rule.MIRROR_STALE)
    mirror = await _TrialMirror(trial).open({b"a": b"1"})
    await mirror.wait_until(stale=False)
    with disconnected(trial):
        await mirror.wait_until(stale=True)
        waiting = mirror.request_view(await mirror.write({b"a": b"2"}))
    mirror.check(await trial.reply(waiting))
    await mirror.wait_until(stale=False)


async def stale_wait(trial: Trial) -> None:
    """During an outage, the program waits for a revision that the mirror has already shown."""
    await trial.connect(Rule.MIRROR_STALE_WAIT)
    mirror = await _TrialMirror(trial).open({b"a": b"1"})
    with disconnected(trial):
        await mirror.wait_until(stale=True)
        waiting = mirror.request_view(max(mirror.states))
        await mirror.view()  # by now, the binding has begun to wait
    view = await trial.reply(waiting)
    mirror.check(view)
    if view.get("stale"):
        raise Violation(trial.rule, "a view after the outage", "a stale one")


async def no_quorum(trial: Trial) -> None:
    """The only running member answers heartbeats, but can't know whether keys have changed."""
    await trial.connect(Rule.MIRROR_STALE)
    mirror = await _TrialMirror(trial).open({b"a": b"1"})
    await mirror.wait_until(stale=False)
    for member in set(trial.cluster.running) - {trial.proxy.connections[-1].member}:
        await trial.cluster.kill(member)
    await mirror.wait_until(stale=True)
    await trial.cluster.start_members()
    await mirror.view(await mirror.write({b"a": b"2"}))
    await mirror.wait_until(stale=False)


async def compacted(trial: Trial) -> None:
    """The events are compacted before the mirror can resume."""
    await trial.connect(Rule.MIRROR_AGAIN)
    mirror = await _TrialMirror(trial).open({b"changed": b"1", b"gone": b"1", b"kept": b"1"})
    with disconnected(trial):
        await mirror.write({b"changed": b"2"}, deletes=[b"gone"])
        revision = await mirror.write({b"new": b"2"})
        await trial.store.compact(revision)
        await trial.cluster.settled_revision()
    await mirror.view(revision)
    await mirror.view(await mirror.write({b"later": b"3"}))


async def other_cluster(trial: Trial) -> None:
    """The mirror resumes on a cluster with another ID, and other keys."""
    await _follows_replaced_store(trial, cluster_id=404)


async def older_state(trial: Trial) -> None:
    """The mirror resumes on a cluster whose revision has gone back, and that has other keys."""
    await _follows_replaced_store(trial, revision=1)


async def _follows_replaced_store(trial: Trial, **header: int) -> None:
    """The proxy hides the events of a change, so that only a new list can find it."""
    await trial.connect(Rule.MIRROR_AGAIN)
    mirror = await _TrialMirror(trial).open({b"changed": b"1", b"gone": b"1"})
    rewrite = rewrite_headers(reads=True, **header)
    is_listed = False

    def until_listed(message: Message) -> None:
        nonlocal is_listed
        is_listed |= any(map(_has_keys, message.frame.responses))
        if not is_listed or "cluster_id" in header:  # The new list has the true revision.
            rewrite(message)

    with disconnected(trial):
        revision = await mirror.write({b"changed": b"2"}, deletes=[b"gone"])
        trial.inject(drop_responses(lambda item: _has_events_up_to(item, revision)), until_listed)
    await mirror.view(revision)
    await mirror.view(await mirror.write({b"later": b"3"}))


def _asks_for_a_large_page(message: Message) -> bool:
    bodies = [item.body for item in message.frame.requests if item.kind == Kind.RANGE]
    return any(
        read.range_end and not read.count_only and not 0 < read.limit <= PAGE_KEYS_MAX
        for read in map(RangeRequest.FromString, bodies)
    )


def _is_unrequested_progress(item: ResponseItem) -> bool:
    return bool(progress_revision(item)) and watch_response(item).watch_id != ALL_WATCHES


def _has_keys(item: ResponseItem) -> bool:
    is_read = item.kind == Kind.RANGE and not item.code
    return is_read and bool(RESPONSE_TYPES[item.kind].FromString(item.body).kvs)


def _has_events_up_to(item: ResponseItem, revision: int) -> bool:
    return any(event.kv.mod_revision <= revision for event in watch_response(item).events)


class _TrialMirror:
    """The binding's mirror of the trial's keys. `states` has them by the revision of each write."""

    def __init__(self, trial: Trial) -> None:
        trial.adapter.need("mirror")
        self.trial = trial
        self.states: dict[int, Values] = {0: {}}
        self._wanted: dict[int, int] = {}  # the revision that each view waits for, by its command

    def start(self) -> None:
        self.id = self.trial.adapter.send("mirror", prefix=self.trial.prefix)

    async def open(self, values: Values) -> _TrialMirror:
        if values:
            await self.write(values)
        self.start()
        await self.trial.expect(self.id)
        return self

    async def write(self, values: Values, deletes: Sequence[bytes] = ()) -> int:
        """Changes keys below the prefix, bypassing the binding. Returns their one revision."""
        prefix = self.trial.prefix
        puts = {prefix + name: value for name, value in values.items()}
        gone = [prefix + name for name in deletes]
        revision = (await self.trial.store.publish(puts, deletes=gone)).revision
        state = self.states[max(self.states)] | puts
        self.states[revision] = {key: value for key, value in state.items() if key not in gone}
        return revision

    def request_view(self, revision: int) -> int:
        command = self.trial.adapter.send("view", mirror=self.id, revision=revision)
        self._wanted[command] = revision
        return command

    async def view(self, revision: int = 0) -> Reply:
        reply = await self.trial.reply(
            self.request_view(revision), f"a view of revision {revision}"
        )
        self.check(reply)
        return reply

    def check(self, view: Reply) -> None:
        """Requires the revision that the view has waited for, and the store's keys."""
        self.trial.compare(view)
        revision, wanted = view.get("revision", 0), self._wanted[view["id"]]
        if revision < max(wanted, 1):
            raise Violation(Rule.MIRROR_WAIT, f"revision {wanted} or later", f"revision {revision}")
        stored = self.states[max(written for written in self.states if written <= revision)]
        shown = {b64decode(kv["key"]): b64decode(kv["value"]) for kv in view.get("kvs", [])}
        for key in sorted(stored.keys() | shown.keys()):
            if stored.get(key) != shown.get(key):
                expected = f"at revision {revision}, {key!r} is {stored.get(key)!r}"
                raise Violation(
                    self.trial.rule, shortened(expected), shortened(repr(shown.get(key)))
                )

    async def wait_until(self, stale: bool) -> None:
        deadline = monotonic() + self.trial.transcript.timeout_seconds
        while (await self.view()).get("stale") is not stale:
            if monotonic() > deadline:
                expected = to_json({"stale": stale})
                raise Violation(self.trial.rule, f"a view with {expected}", "none in time")
            await asyncio.sleep(POLL_SECONDS)
