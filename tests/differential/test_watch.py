"""Runs the same histories and watches on kvnode and etcd over gRPC.

Each server's events are checked against the full history (tests/oracle/watch). Control responses
(created, cancelled, rejected, compacted) are compared field by field. So is the grouping of new
events into responses. Each step waits for all outstanding events. KVNODE_SEED=N repeats a run.
"""

import json
import os
import random
import time
import urllib.request
from base64 import b64encode
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path

import pytest

from kvnode.client.client import Client
from kvnode.proto import rpc_pb2
from tests.differential.final_checks import check_data
from tests.oracle.key_index import History
from tests.oracle.watch import WatchChecker, WatchSpec, events
from tests.support.clients.binding import WATCH, Binding
from tests.support.clients.watch_stream import Kv, WatchStream, dial
from tests.support.crc_collisions import with_same_crc
from tests.support.servers.client_tls import ClientTls
from tests.support.servers.etcd import Etcd, find, require, server_kinds
from tests.support.servers.node import Node
from tests.support.servers.process import Server

OWED_SECONDS_MAX = 20.0
STEPS = 150


@pytest.fixture(scope="module")
def servers(
    tmp_path_factory: pytest.TempPathFactory, tls: ClientTls
) -> Iterator[list[tuple[str, Server, str]]]:
    folder = tmp_path_factory.mktemp("watch")
    with ExitStack() as stack:
        node = stack.enter_context(tls.configure(Node(folder / "node")))
        started = [node]
        if find("etcd"):
            started.append(
                stack.enter_context(tls.configure(Etcd(folder / "etcd", "--unsafe-no-fsync")))
            )
        yield [(server.name, server, server.address) for server in started]
    check_data(node)


class Stream:
    """A stream with its watches and the control responses that it has received."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self.stream = WatchStream(site.channel)
        self.specs: list[WatchSpec] = []
        self.watches: dict[int, WatchChecker] = {}
        self.used: set[int] = set()
        self.answers: list[tuple[object, ...]] = []
        self.progress: list[int] = []
        self.created_at: dict[int, int] = {}
        self.groups: list[tuple[int, int, int]] = []  # watch id, revision, number of events

    def take(self, seconds: float) -> bool:
        r = self.stream.get(seconds)
        if r is None:
            return False
        if r.created:
            spec = self.specs.pop(0)
            if not r.canceled:
                first = spec.start or r.header.revision + 1
                self.watches[r.watch_id] = WatchChecker(self.site.history, spec, first)
                self.used.add(r.watch_id)
                self.created_at[r.watch_id] = r.header.revision
        elif r.canceled:
            self.watches.pop(r.watch_id, None)
            if not r.compact_revision:
                self.used.discard(r.watch_id)
        elif r.events:
            self.watches[r.watch_id].on_events(r)
            if r.events[0].kv.mod_revision > self.created_at[r.watch_id]:
                self.groups.append((r.watch_id, r.header.revision - self.site.base, len(r.events)))
            return True
        else:
            self.progress.append(r.header.revision)
            for watch in self.watches.values():
                watch.on_revision(r.header.revision)
            return True
        revision = r.header.revision - self.site.base if r.header.revision else 0
        compact = r.compact_revision - self.site.base if r.compact_revision else 0
        self.answers.append(
            (
                "created" if r.created else "",
                "canceled" if r.canceled else "",
                r.watch_id,
                revision,
                compact,
                r.cancel_reason,
            )
        )
        return True

    def expect(self, answers: int) -> None:
        """Waits for that many control responses and for all outstanding events."""
        until = time.monotonic() + OWED_SECONDS_MAX
        while len(self.answers) < answers or any(t.owed() for t in self.watches.values()):
            assert self.take(until - time.monotonic()), (
                self.answers[-3:],
                [t.owed()[:2] for t in self.watches.values()],
            )


class Site:
    """Drives one server with random steps. Revisions are relative to the starting revision, so that
    servers can be reused."""

    def __init__(self, endpoint: str, tls: ClientTls, seed: int) -> None:
        self.channel = dial(endpoint, tls=tls.credentials)
        self.kv = Kv(self.channel)
        self.rng = random.Random(seed)
        self.prefix = b"%d/" % seed
        self.history = History()
        self.base = self.kv.put(self.prefix, b"") - 2
        self.history.revision = self.base + 2
        self.compacted = 0
        self.streams = [Stream(self) for _ in range(3)]
        self.expected = [0, 0, 0]

    def key(self) -> bytes:
        return self.prefix + bytes(self.rng.choice(b"ab") for _ in range(self.rng.randint(1, 3)))

    def write(self) -> None:
        rng, h = self.rng, self.history
        revision = h.revision + 1
        what = rng.random()
        if what < 0.15:  # these puts are applied together
            request = rpc_pb2.PutRequest(key=self.key(), value=b"burst")
            calls = [self.kv.put_call.future(request, timeout=20) for _ in range(4)]
            for written in sorted(call.result().header.revision for call in calls):
                h.write(written, 0, request.key, request.value)
        elif what < 0.5:
            key, put = self.key(), with_same_crc(rng.randbytes(rng.choice([0, 5, 900])))
            assert self.kv.put(key, put) == revision
            h.write(revision, 0, key, put)
        elif what < 0.7:
            key, end = sorted([self.key(), self.key() + b"z"])
            self.kv.delete(key, end)
            sub = 0
            for name in h.scan(key, end):
                sub += h.write(revision, sub, name, None) is not None
        else:
            ops = {self.key(): rng.choice([None, b"x", b"yy" * 300]) for _ in range(4)}
            self.kv.txn(*ops.items())
            sub = 0
            for key, value in ops.items():
                sub += h.write(revision, sub, key, value) is not None

    def spec(self) -> WatchSpec:
        rng, head = self.rng, self.history.revision
        key, end = self.key(), self.key()
        spec = WatchSpec(
            key,
            rng.choice([b"", self.prefix[:-1] + b"0", end if end > key else b""]),
            start=rng.choice([0, 0, self.base + rng.randint(2, head - self.base), head + 3]),
            prev_kv=rng.random() < 0.4,
            noput=rng.random() < 0.1,
            nodelete=rng.random() < 0.1,
            fragment=rng.random() < 0.3,
        )
        if self.compacted <= spec.start <= head and not events(self.history, spec, spec.start):
            # etcd silently syncs such a watch within 100 ms. An earlier compaction would cancel it.
            return replace(spec, start=0)
        return spec

    def step(self) -> None:
        rng = self.rng
        number = rng.randrange(3)
        stream = self.streams[number]
        what = rng.random()
        if what < 0.55:
            self.write()
        elif what < 0.85:
            spec, watch_id = self.spec(), rng.choice([0, 0, 3, 9, -1, -7])
            if rng.random() < 0.05:
                spec = WatchSpec(spec.key, spec.key[:-1] + b"\0")
            # A watch that a compaction ended keeps its id until the client cancels it.
            taken = watch_id in stream.used - {0}
            stream.specs.append(spec)
            stream.stream.send(spec.request(watch_id))
            doomed = bool(spec.start) and spec.start < self.compacted
            refused = taken or (spec.end and spec.end <= spec.key)
            self.expected[number] += 2 if doomed and not refused else 1
        elif what < 0.93 and stream.used:
            stream.stream.cancel(rng.choice(sorted(stream.used)))
            self.expected[number] += 1
        elif what < 0.96 and self.history.revision > self.compacted + 5:
            low = max(self.compacted, self.base + 2) + 1
            self.compacted = rng.randint(low, self.history.revision)
            self.kv.compact(self.compacted)
            self.history.compacted = self.compacted
        for watch_stream, answers in zip(self.streams, self.expected, strict=True):
            watch_stream.expect(answers)

    def close(self) -> None:
        for stream in self.streams:
            stream.stream.close()
        self.channel.close()


@pytest.mark.parametrize(
    "seed", [1, *[pytest.param(seed, marks=pytest.mark.slow) for seed in (2, 3)]]
)
def test_responses_and_events_match_etcd(
    servers: list[tuple[str, Server, str]], tls: ClientTls, seed: int
) -> None:
    require("etcd")
    seed = int(os.environ.get("KVNODE_SEED", seed))
    answers = {}
    for name, _, endpoint in servers:
        site = Site(endpoint, tls, seed)
        try:
            for _ in range(STEPS):
                site.step()
            answers[name] = [[*stream.answers, *sorted(stream.groups)] for stream in site.streams]
        finally:
            site.close()
    for etcd, node in zip(answers["etcd"], answers["kvnode"], strict=True):
        for number, (expected, got) in enumerate(zip(etcd, node, strict=True)):
            assert got == expected, (number, etcd[: number + 1])


@pytest.mark.slow(seconds=10)
def test_leases_that_expire_together(
    servers: list[tuple[str, Server, str]], tls: ClientTls
) -> None:
    keys = {"key": b"lease/", "range_end": b"lease0"}
    create = {"create_request": {name: b64encode(key).decode() for name, key in keys.items()}}
    context = tls.credentials.context("http/1.1")
    with ExitStack() as stack:
        watches = []
        for _, _, endpoint in servers:
            stream = stack.enter_context(
                closing(WatchStream(stack.enter_context(dial(endpoint, tls=tls.credentials))))
            )
            stream.create(**keys)
            url, body = f"{tls.scheme}://{endpoint}", json.dumps(create).encode()
            lines = stack.enter_context(
                urllib.request.urlopen(f"{url}/v3/watch", body, 20, context=context)
            )
            assert stream.get(20).created and b"created" in lines.readline()
            watches.append((stream, lines))
            with Client(url, credentials=tls.credentials) as client:
                for number in range(20):
                    client.put(f"lease/{number}", "", lease=client.grant(2).id)
        for stream, lines in watches:
            for _ in range(40):
                response = stream.get(20)
                revisions = [event.kv.mod_revision for event in response.events]
                assert revisions == [response.header.revision]
                assert len(json.loads(lines.readline())["result"]["events"]) == 1


def test_only_a_native_watch_gets_a_batch_whole(
    servers: list[tuple[str, Server, str]], tls: ClientTls
) -> None:
    _, node, endpoint = servers[0]
    request = WatchSpec(b"batch").request(0)
    with (
        Client(node.endpoint) as client,
        closing(Binding(node.endpoint)) as native,
        dial(endpoint, tls=tls.credentials) as channel,
        closing(WatchStream(channel)) as stream,
    ):
        native.hello()
        native.stream(1, WATCH, request.SerializeToString())
        stream.send(request)
        assert native.message(1) and stream.get(20).created
        client.put_batch([("batch", "")] * 20)
        assert len(rpc_pb2.WatchResponse.FromString(native.message(1).body).events) == 20
        assert [len(stream.get(20).events) for _ in range(20)] == [1] * 20


@pytest.mark.smoke
def test_progress_requests(servers: list[tuple[str, Server, str]], tls: ClientTls) -> None:
    for _, _, endpoint in servers:
        channel = dial(endpoint, tls=tls.credentials)
        kv, stream = Kv(channel), WatchStream(channel)
        stream.create(key=b"p", range_end=b"q")
        created = stream.get(10)
        assert created is not None and created.created
        revision = kv.put(b"p1", b"")
        event = stream.get(10)
        assert event is not None and event.header.revision == revision
        other = kv.put(b"z", b"")
        stream.ask_progress()
        progress = stream.get(10)
        assert progress is not None
        assert (progress.watch_id, progress.header.revision) == (-1, other)
        assert not progress.events and not progress.canceled
        # A stream reports no progress while one of its watches waits for a future revision.
        stream.create(key=b"p", start_revision=other + 1000)
        answer = stream.get(10)
        assert answer is not None and answer.created
        stream.ask_progress()
        assert stream.get(0.3) is None
        stream.close()
        channel.close()


def test_progress_notices_of_idle_watches(tmp_path: Path) -> None:
    flags = ("--watch-progress-notify-interval", "200ms")
    for kind in server_kinds():
        with kind(tmp_path / kind.name, *flags) as server:
            channel = dial(server.address)
            kv, stream = Kv(channel), WatchStream(channel)
            stream.create(key=b"p", progress_notify=True)
            stream.create(key=b"p")
            assert all(r is not None and r.created for r in (stream.get(10), stream.get(10)))
            revision = kv.put(b"z", b"")
            seen = [stream.get(10) for _ in range(3)]
            assert [r.watch_id for r in seen if r] == [0, 0, 0]
            assert seen[-1] is not None and seen[-1].header.revision == revision
            stream.close()
            channel.close()


def test_fragments(servers: list[tuple[str, Server, str]], tls: ClientTls) -> None:
    """With `fragment`, a response is smaller than the largest request, or has one event.

    etcd does not fragment events that it read before confirming the watch, so only kvnode's sizes
    are checked.
    """
    for name, _, endpoint in servers:
        channel = dial(endpoint, tls=tls.credentials)
        kv, stream = Kv(channel), WatchStream(channel)
        value = b"v" * 1_000_000
        revisions = [kv.put(b"f%02d" % i, value) for i in range(10)]
        for fragment in (True, False):
            stream.create(key=b"f", range_end=b"g", start_revision=revisions[0], fragment=fragment)
        parts: dict[int, list[rpc_pb2.WatchResponse]] = {0: [], 1: []}
        while sum(len(r.events) for rs in parts.values() for r in rs) < 20:
            response = stream.get(20)
            assert response is not None
            if not response.created:
                parts[response.watch_id].append(response)
        if name == "kvnode":
            assert all(r.ByteSize() < 2_100_000 and len(r.events) <= 2 for r in parts[0])
        for rs in parts.values():
            assert [e.kv.key for r in rs for e in r.events] == [b"f%02d" % i for i in range(10)]
        stream.close()
        channel.close()
