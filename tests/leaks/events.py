"""The events. Each function prepares one, and returns a `Step` that causes it once.

A step gets a new number each time. It returns only when it has seen the event happen.
"""

import os
import ssl
import time
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from http.client import HTTPSConnection
from pathlib import Path

from kvnode import put, version
from kvnode.backup.files.changes import MERGED, folder_of
from kvnode.base.codes import Code, Kind
from kvnode.base.errors import RequestError
from kvnode.base.limits import SNAPSHOT_CHUNK_BYTES, SNAPSHOT_CHUNKS_MAX
from kvnode.base.wire import protos
from kvnode.client.load import fetch_load
from kvnode.storage.layout import current_generation
from tests.cluster.nemesis import suspended
from tests.leaks.installation import (
    OUTAGE_ERRORS,
    PROTOCOLS,
    TIMEOUT_SECONDS,
    Installation,
    address,
)
from tests.soak.members import ALL_ROLES, PASSWORD
from tests.support.faults.tcp_proxy import TcpProxy
from tests.support.files.archives import ArchiverProcess
from tests.support.servers.authority import client_context
from tests.support.servers.process import alive
from tests.support.waiting import wait_until

STEP_SECONDS_MAX = 30
FINGERPRINTS_KEPT = 1 << 17  # the archiver keeps 8 bytes for each of so many revisions
BATCH_KEYS = 4096
LOG_CUT_SECONDS = 0.5  # a flush, and its report to consensus

Step = Callable[[int], object]
poll = partial(wait_until, seconds=STEP_SECONDS_MAX, pause=0.002)

# --- clients --------------------------------------------------------------------------------------


def requests(site: Installation) -> Step:
    """A new key is watched, written, swapped, listed and deleted, over each protocol."""
    clients = site.writers()

    def step(number: int) -> None:
        key = f"r/{number}"
        for client in clients:
            with client.watch(key, prev_kv=True, timeout=TIMEOUT_SECONDS) as watch:
                client.put(key, bytes(1 << number % 15))
                next(watch)
                client.txn(version(key) == 1, then=[put(key, "swapped")])
                client.range("r/", prefix=True)
            client.delete(key)

    return step


def expiry(site: Installation) -> Step:
    """A key gets a lease, which expires during later steps."""
    return lambda number: site.root.put(f"/events/{number}", ttl=1)


def login(site: Installation) -> Step:
    """A user logs in over each protocol."""
    clients = site.writers()
    return lambda _: [client.authenticate("writer", PASSWORD) for client in clients]


def reconnection(protocol: str, site: Installation) -> Step:
    """A client with a new address and name logs in, watches and writes. Half are cut off."""
    proxy = site.proxy(protocol)

    def step(number: int) -> None:
        proxy.source = address(number)
        proxy.refuses = False
        client = site.connect(protocol, proxy, name=f"client-{number}")
        with client, client.watch("r/key"):
            client.put("r/key")
            if number % 2:
                proxy.refuses = True
                proxy.cut()
        if number % 10 == 0:
            site.root.end_sessions("writer")  # Otherwise the appliers keep the last 4,096.

    return step


def health_check(site: Installation) -> Step:
    """A new connection with TLS 1.2 asks for /health. Every tenth asks for /metrics instead."""
    authority = site.members.authority
    own = authority.issue("monitor")
    context = client_context(authority.root.cert)
    context.load_cert_chain(own.cert, own.key)
    context.maximum_version = ssl.TLSVersion.TLSv1_2

    def step(number: int) -> None:
        http = HTTPSConnection(site.first.address, timeout=TIMEOUT_SECONDS, context=context)
        with closing(http):
            http.request("GET", "/health" if number % 10 else "/metrics")
            assert http.getresponse().read()

    return step


def refusal(site: Installation) -> Step:
    """A new address tries a new token, user name and password. A user tries a forbidden key."""
    tries = [(protocol, site.proxy(protocol)) for protocol in PROTOCOLS]
    writers = site.writers()

    def expect(code: Code, call: Callable[..., object], *arguments: str) -> None:
        try:
            call(*arguments)
        except RequestError as error:
            if error.code != code:
                raise
        else:
            raise AssertionError(f"{arguments} was not refused")

    def step(number: int) -> None:
        protocol, proxy = tries[number % 2]
        proxy.source = address(number)
        guess = f"guess-{number}"
        with site.connect(protocol, proxy, user="", password="", token=guess) as untrusted:
            expect(Code.INVALID_AUTH_TOKEN, untrusted.get, guess)
        writer = writers[number % 2]
        expect(Code.AUTH_FAILED, writer.authenticate, "root" if number % 3 else guess, guess)
        expect(Code.PERMISSION_DENIED, writer.get, guess)

    return step


def top(site: Installation) -> Step:
    """A new prefix is read, a new address gets a short rate limit, and all gateways report."""

    def step(number: int) -> None:
        site.root.get(f"/{number}/key", serializable=True)
        limit = protos.LimitRequest.encode(address=address(number), rate=1, duration_ms=20)
        site.root.call(Kind.LOAD_LIMIT, limit)
        fetch_load(site.root)

    return step


# --- tools ----------------------------------------------------------------------------------------


def rendering(site: Installation, proxy: TcpProxy | None = None) -> Step:
    """A configuration is published, and `render` checks, writes and reloads its file."""
    file = site.start_render(proxy)

    def step(number: int) -> None:
        site.publish(number)
        poll(lambda: file.read_text().startswith(f"{number}\n"), "the file is current")

    return step


def render_reconnection(site: Installation) -> Step:
    """The same, but `render` loses its connection first."""
    proxy = site.proxy("native")
    render = rendering(site, proxy)

    def step(number: int) -> None:
        proxy.cut()
        render(number)

    return step


def wait_archived(archiver: ArchiverProcess) -> None:
    since = time.monotonic()
    wait_until(lambda: time.monotonic() - since > archiver.lag(), "the archive", STEP_SECONDS_MAX)


def archiver_reconnection(site: Installation) -> Step:
    """The archiver loses its connections, and continues. Its metrics show when."""
    proxy = site.proxy("grpc")
    archiver = site.start_archiver("1s", proxy)

    def step(_: int) -> None:
        proxy.cut()
        site.root.put("r/key")
        wait_archived(archiver)

    return step


def merge(site: Installation) -> Step:
    """Keys are written until the archiver has merged an hour. It also prunes its archive."""
    archiver = site.start_archiver("1s")
    with site.connect("native") as client:
        for _ in range(FINGERPRINTS_KEPT // BATCH_KEYS):
            client.put_batch([("r/key", "")] * BATCH_KEYS)
    wait_archived(archiver)
    site.compact()

    def merged() -> set[Path]:
        site.root.put("r/key")
        return set(site.archive.glob(f"{folder_of('*', MERGED)}/*.{MERGED}"))

    def step(_: int) -> None:
        before = merged()
        wait_until(lambda: merged() - before, "a merged file", STEP_SECONDS_MAX, pause=0.005)

    return step


def backup(site: Installation) -> Step:
    """The archiver stores a snapshot, which the gateway exports."""
    site.start_archiver("1ms")

    def step(_: int) -> None:
        before = set(site.archive.glob("*.json"))
        site.root.put("r/key")
        poll(lambda: set(site.archive.glob("*.json")) - before, "a manifest")

    return step


# --- maintenance ----------------------------------------------------------------------------------


def compaction(site: Installation) -> Step:
    return lambda _: site.compact()


def defragmentation(site: Installation) -> Step:
    def step(_: int) -> None:
        site.root.put("r/key")
        site.root.defragment()

    return step


def leadership_transfer(site: Installation) -> Step:
    """The leader transfers leadership to the next member, which serves a write."""
    members = site.members
    ids = [client.status().header.member_id for client in members.direct.values()]

    def step(_: int) -> None:
        leader = members.leader()
        successor = (members.nodes.index(leader) + 1) % len(ids)
        members.direct[leader].move_leader(ids[successor])
        site.wait_serving(members.nodes[successor])

    return step


# --- faults ---------------------------------------------------------------------------------------


def frozen_leader(site: Installation) -> Step:
    """The leader is frozen until the others have elected a new one."""

    def step(_: int) -> None:
        leader = site.members.leader()
        with suspended(leader):
            site.wait_serving(next(node for node in site.members.nodes if node is not leader))
        site.wait_serving(leader)

    return step


def frozen_process(site: Installation) -> Step:
    """Each process in turn is frozen, until a client has given up on a read or a write."""
    calls = [call for client in site.writers() for call in (client.put, client.get)]

    def step(number: int) -> None:
        turn, role = divmod(number, len(ALL_ROLES))
        call = calls[turn % len(calls)]
        with suspended(site.first, ALL_ROLES[role]), suppress(*OUTAGE_ERRORS):
            call("r/key", timeout=0.005)
        call("r/key")

    return step


def killed_process(role: str, site: Installation) -> Step:
    """One process is killed, and the supervisor replaces it."""
    node = site.members.nodes[1]

    def step(_: int) -> None:
        pid = node.kill_process(role)
        poll(lambda: not alive(pid), "the process has died")
        site.wait_serving(node)

    return step


def killed_members(site: Installation) -> Step:
    """One member or two are killed, and started again."""

    def step(number: int) -> None:
        victims = site.members.nodes[1 + number % 2 :]
        for node in victims:
            node.kill()
        site.members.start(victims)
        site.wait_serving(site.first)

    return step


def catch_up(site: Installation) -> Step:
    """A member is cut off until it needs a snapshot, and installs one."""
    node = site.members.nodes[2]
    generation = partial(current_generation, node.data_dir / "member" / "state")

    def lag_behind() -> int | None:
        with suspended(node, "supervisor"):
            node.kill_process("relay")
            for _ in range(10):
                site.root.put("r/key", bytes(64 << 10))
            site.compact()
            time.sleep(LOG_CUT_SECONDS)
        site.wait_serving(node)
        return generation()

    def step(_: int) -> None:
        before = generation()
        poll(lambda: lag_behind() != before, "a snapshot")

    return step


def large_catch_up(site: Installation) -> Step:
    """As `catch_up`, with twice as many chunks as the leader sends without an acknowledgement."""
    for number in range(2 * SNAPSHOT_CHUNKS_MAX):
        site.root.put(f"/large/{number}", os.urandom(SNAPSHOT_CHUNK_BYTES))
    site.callback(site.root.delete, "/large/", prefix=True)
    return catch_up(site)


EVENTS: dict[str, Callable[[Installation], Step]] = {
    "requests": requests,
    "expiry": expiry,
    "login": login,
    **{f"{protocol}-reconnection": partial(reconnection, protocol) for protocol in PROTOCOLS},
    "health-check": health_check,
    "refusal": refusal,
    "top": top,
    "rendering": rendering,
    "render-reconnection": render_reconnection,
    "archiver-reconnection": archiver_reconnection,
    "merge": merge,
    "backup": backup,
    "compaction": compaction,
    "defragmentation": defragmentation,
    "handover": leadership_transfer,
    "frozen-leader": frozen_leader,
    "frozen-process": frozen_process,
    "catch-up": catch_up,
    **{f"killed-{role}": partial(killed_process, role) for role in ALL_ROLES},
    "killed-members": killed_members,
    "large-catch-up": large_catch_up,  # last, because the databases stay large
}
