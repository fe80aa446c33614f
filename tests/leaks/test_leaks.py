"""Shows that `make leaks` finds a leak, and that each of its events still runs."""

from contextlib import ExitStack
from pathlib import Path

import pytest

from kvnode import Client
from tests.leaks import growth
from tests.leaks.events import EVENTS
from tests.leaks.growth import ALLOWED, Growth, repeat
from tests.leaks.installation import Installation, start_members
from tests.leaks.probe import Usage
from tests.leaks.short_timers import SEEDED_LEAK
from tests.soak.evidence import Evidence
from tests.support.servers.node import Node
from tests.support.servers.process import anonymous_bytes
from tests.support.waiting import wait_until

SECONDS_MAX = 600


@pytest.mark.parametrize(("kind", "allowed"), ALLOWED.items())
def test_only_a_rise_in_both_rounds_is_a_leak(kind: str, allowed: int) -> None:
    def leaks(*levels: int) -> list[str]:
        usages = [Usage(dict.fromkeys(ALLOWED, 0) | {kind: level}, {}) for level in levels]
        return list(Growth("login", 1000, {"n0 relay": usages}).leaks())

    assert leaks(0, allowed + 1, 2 * allowed + 2)
    assert not leaks(0, allowed, 2 * allowed)
    assert not leaks(0, 9999, 9999)
    assert not leaks(0, 0, 9999)


@pytest.mark.slow(seconds=20)
def test_an_applier_returns_the_memory_of_its_former_databases(tmp_path: Path) -> None:
    """Each leaves 2 MiB with malloc. What is in use varies by 4 MiB."""
    with Node(tmp_path) as node, Client(node.endpoint, timeout=SECONDS_MAX) as client:
        applier = node.process_ids()["applier"]
        allowed = anonymous_bytes(applier) + (8 << 20)
        for _ in range(8):
            client.publish({b"%d" % number: bytes(500) for number in range(100)})
            client.defragment()
        wait_until(lambda: anonymous_bytes(applier) < allowed, "memory is returned")


@pytest.mark.slow(seconds=20)
def test_seeded_leaks_are_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(SEEDED_LEAK, "1")
    evidence = Evidence(tmp_path)
    with ExitStack() as stack, Installation(evidence, start_members(evidence, stack)) as site:
        found = "\n".join(repeat(site, "login", 900, SECONDS_MAX).leaks())
    assert "n0 gateway-0 keeps growing: heap KiB" in found
    assert "n0 gateway-0 keeps growing: objects" in found
    assert "new: {'set': " in found
    assert "supervisor" not in found


@pytest.mark.slow(seconds=100)
def test_every_event_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(growth, "SETTLE_SECONDS", 0)
    evidence = Evidence(tmp_path)
    measured = set()
    with ExitStack() as stack:
        members = start_members(evidence, stack)
        for event in EVENTS:
            with Installation(evidence, members) as site:
                measured.update(repeat(site, event, 3, SECONDS_MAX).usages)
        assert measured == {*members.pids(), "archiver", "render"}
    assert evidence.read("violations") == []
