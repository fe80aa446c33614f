"""Tests watches on a member that enters quarantine.

Open and new watches fail with a status that makes clientv3 switch to another member. A client that
switches misses no events.
"""

import signal
import threading
import time
from pathlib import Path

import grpc
import pytest

from kvnode.client.client import Client
from tests.support.checkers.events import Event, EventReader
from tests.support.clients.watch_stream import Ended, WatchStream, dial
from tests.support.faults.corruption import (
    REFUSAL,
    database_file,
    flip,
    follow,
    load,
    member_id,
    page,
)
from tests.support.servers.cluster import Cluster, checked
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

FLAGS = ("--flush-interval", "100ms", "--scrub-period", "1s")
KEYS = 2000
FEED = "512KiB"  # per second, so that the quarantine lasts a few seconds
PREFIX = b"w/"
WAIT_SECONDS = 60
UNAVAILABLE = grpc.StatusCode.UNAVAILABLE


class Writer(threading.Thread):
    """Writes keys through the healthy members and records the revision of each write."""

    def __init__(self, endpoints: str) -> None:
        super().__init__(daemon=True)
        self.endpoints = endpoints
        self.writes: list[dict[str, object]] = []
        self.ending = threading.Event()

    def run(self) -> None:
        with Client(self.endpoints, timeout=WAIT_SECONDS) as client:
            while not self.ending.wait(0.01):
                number = len(self.writes)
                key, value = f"w/{number % 7}", f"{number}"
                revision = client.put(key, value).header.revision
                self.writes.append({"revision": revision, "key": key, "value": value})


def drain(stream: WatchStream) -> tuple[list[Event], grpc.RpcError]:
    """Returns all events of the stream's only watch, and the error that ended the stream."""
    events: list[Event] = []
    until = time.monotonic() + WAIT_SECONDS
    while time.monotonic() < until:
        try:
            response = stream.get(0.1)
        except Ended as error:
            return events, error
        if response is not None:
            assert not response.canceled, response.cancel_reason
            events += [
                Event(e.kv.mod_revision, e.kv.key.decode(), e.kv.value.decode())
                for e in response.events
            ]
    raise AssertionError("the stream did not end")


def new_watch(channel: grpc.Channel) -> grpc.RpcError | None:
    """Opens a new watch. Returns its error, or None if it is accepted."""
    stream = WatchStream(channel)
    try:
        stream.create(key=PREFIX)
        assert stream.get(5) is not None, "no response"
    except Ended as error:
        return error
    finally:
        stream.close()
    return None


def retryable(ended: grpc.RpcError | None) -> bool:
    """Returns whether this error makes clientv3 retry on another member."""
    return ended is not None and (ended.code(), ended.details()) == (UNAVAILABLE, REFUSAL)


@pytest.mark.slow
@pytest.mark.parametrize("who", ["follower", "leader"])
def test_watches_on_a_member_in_quarantine(tmp_path: Path, who: str) -> None:
    made = Cluster(tmp_path, 3, *FLAGS, "--snapshot-send-rate-bytes", FEED)
    with checked(made):
        made.start()
        load(made.leader(), KEYS)
        made.settle()
        victim: Node = made.leader() if who == "leader" else made.followers()[0]
        others = [node for node in made.nodes if node is not victim]
        ident, before = member_id(made, victim), database_file(victim)
        writer = Writer(",".join(node.endpoint for node in others))
        writer.start()
        wait_until(lambda: len(writer.writes) > 20, "some writes")
        first = int(str(writer.writes[0]["revision"]))
        with dial(victim.address) as channel:
            stream = WatchStream(channel)
            stream.create(key=PREFIX, range_end=b"w0", start_revision=first)
            mover = EventReader(
                [victim.address, *(node.address for node in others)], 0, PREFIX, first
            )
            mover.start()
            wait_until(lambda: len(mover.events) > 20, "the first events")
            quarantine_file = victim.data_dir / "member" / "state" / "QUARANTINE"
            begun = time.monotonic()
            flip(victim, 9, KEYS)
            wait_until(quarantine_file.exists, "the quarantine")
            refused = new_watch(channel)
            assert retryable(refused), refused
            events, ended = drain(stream)
            assert retryable(ended), ended
            # A restarted gateway also rejects watches and reports the alarm.
            victim.signal_processes(signal.SIGKILL, "gateway")
            assert "ALARM CORRUPT" in page(victim, "/health") and quarantine_file.exists()
            refused = new_watch(channel)
            assert retryable(refused), refused
            course = follow(made, victim, ident, begun)
            assert database_file(victim) != before
            goal = len(writer.writes) + 50
            wait_until(lambda: len(writer.writes) > goal, "writes after the repair")
            assert new_watch(channel) is None
            writer.ending.set()
            writer.join(WAIT_SECONDS)
            last = int(str(writer.writes[-1]["revision"]))
            mover.wait(last)
            stream.close()
        print(
            f"\n{who}: {course}; its watch ended after {len(events)} events; the other watcher "
            f"used {mover.streams} streams; {len(writer.writes)} writes"
        )
        assert events and matches(events, writer.writes[: len(events)])
        assert matches(mover.events, writer.writes) and mover.streams > 1


def matches(events: list[Event], writes: list[dict[str, object]]) -> bool:
    """Returns whether the events contain each write exactly once, in order."""
    return [event._asdict() for event in events] == writes
