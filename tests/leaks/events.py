"""The events. Each function prepares one, and returns a `Step` that causes it once.

A step gets a new number each time. It returns only when it has seen the event happen.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from kvnode import put, version
from kvnode.backup.files.changes import MERGED, folder_of
from kvnode.base.codes import Code, Kind
from kvnode.base.errors import RequestError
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
from tests.support.servers.process import alive
from tests.support.waiting import wait_until

LOG_CUT_SECONDS = 0.5  # a flush, and its report to consensus

Step = Callable[[int], object]
poll = partial(wait_until, pause=0.002)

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
    """A client with a new address and name logs in, watches and writes. Every second is cut off."""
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
        with site.connect(protocol, proxy, user="", password="", token=guess) as stranger:
            expect(Code.INVALID_AUTH_TOKEN, stranger.get, guess)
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


def archiver_reconnection(site: Installation) -> Step:
    """The archiver loses its connections, and continues. Its metrics show when."""
    proxy = site.proxy("grpc")
    archiver = site.start_archiver("1s", proxy)

    def step(_: int) -> None:
        proxy.cut()
        cut_at = time.monotonic()
        site.root.put("r/key")
        wait_until(lambda: time.monotonic() - cut_at > archiver.lag(), "the archiver continues")

    return step


def new_archive_file(pattern: str, every: str, site: Installation) -> Step:
    """Keys are written until the archiver has stored another file whose path matches."""
    site.start_archiver(every)

    def step(_: int) -> None:
        before = set(site.archive.glob(pattern))

        def write_and_look() -> bool:
            site.root.put("r/key")
            return not before.issuperset(site.archive.glob(pattern))

        poll(write_and_look, f"a new {pattern}")

    return step


# --- maintenance ----------------------------------------------------------------------------------


def compaction(site: Installation) -> Step:
    return lambda _: site.compact()


def defragmentation(site: Installation) -> Step:
    def step(_: int) -> None:
        site.root.put("r/key")
        site.root.defragment()

    return step


def handover(site: Installation) -> Step:
    """The leader hands over to the next member, which serves a write."""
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
        wait_until(lambda: lag_behind() != before, "a snapshot")

    return step


EVENTS: dict[str, Callable[[Installation], Step]] = {
    "requests": requests,
    "expiry": expiry,
    "login": login,
    **{f"{protocol}-reconnection": partial(reconnection, protocol) for protocol in PROTOCOLS},
    "refusal": refusal,
    "top": top,
    "rendering": rendering,
    "render-reconnection": render_reconnection,
    "archiver-reconnection": archiver_reconnection,
    "merge": partial(new_archive_file, f"{folder_of('*', MERGED)}/*.{MERGED}", "1s"),
    "backup": partial(new_archive_file, "*.json", "1ms"),
    "compaction": compaction,
    "defragmentation": defragmentation,
    "handover": handover,
    "frozen-leader": frozen_leader,
    "frozen-process": frozen_process,
    "catch-up": catch_up,
    **{f"killed-{role}": partial(killed_process, role) for role in ALL_ROLES},
    "killed-members": killed_members,
}
