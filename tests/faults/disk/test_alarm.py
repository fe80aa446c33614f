"""The NOSPACE alarm survives restarts, is not proposed twice and clears itself, unless a
client raised it."""

import os
from pathlib import Path

import pytest

from kvnode.base.codes import Code, Kind
from kvnode.base.errors import RequestError
from kvnode.client.client import Client
from tests.support.files.wal_entries import first_kinds
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

QUOTA = 16 << 20


def fill(client: Client) -> None:
    with pytest.raises(RequestError) as refused:
        for number in range(2000):
            client.put(b"fill/%d" % number, os.urandom(100_000))
    assert refused.value.code == Code.NO_SPACE


def test_alarm_survives_restarts_and_clears_without_further_writes(tmp_path: Path) -> None:
    node = Node(tmp_path / "data", "--quota-backend-bytes", str(QUOTA), "--flush-interval", "100ms")
    wal = tmp_path / "data" / "member" / "wal"

    def alarms() -> int:
        return first_kinds(wal).count(Kind.AUTOMATIC_ALARM)

    for _ in range(2):
        node.start()
        with Client(node.endpoint) as client:
            client.put(b"small", b"")
        node.stop()
    assert alarms() == 0, "an empty node proposed to raise or clear an alarm"
    node.start()
    with Client(node.endpoint) as client:
        fill(client)
    node.stop()
    assert alarms() == 1
    node.start()
    node.kill_process("consensus")
    with Client(node.endpoint) as client, pytest.raises(RequestError):
        client.put(b"small", b"")
    node.stop()
    assert alarms() == 1, "a restart proposed an alarm that was already active"
    node.start()
    with Client(node.endpoint) as client:
        assert "NOSPACE" in "".join(client.status().errors)
        deleted = client.delete(b"fill/", prefix=True)
        client.compact(deleted.header.revision)
        wait_until(lambda: not client.status().errors)  # the alarm clears without further writes
        client.put(b"small", b"again")
    node.stop()
    assert alarms() == 2
    node.fsck()


@pytest.mark.slow(seconds=20)
def test_a_clients_alarm_stays_until_it_is_disarmed(tmp_path: Path) -> None:
    node = Node(tmp_path / "data", f"--quota-backend-bytes={QUOTA}", "--flush-interval=100ms")
    with node, Client(node.endpoint) as client:
        own = client.status().header.member_id
        for member in (own, 0, 7):
            client.alarms("ACTIVATE", "NOSPACE", member)
            with pytest.raises(RequestError):
                client.put(b"refused")
            client.alarms("DEACTIVATE", "NOSPACE", member)
        fill(client)
        wait_until(lambda: client.alarms().alarms)
        client.alarms("ACTIVATE", "NOSPACE", own)
        client.compact(client.delete(b"fill/", prefix=True).header.revision, physical=True)
    with node, Client(node.endpoint) as client:  # a start checks the quota at once
        client.delete(b"none")
    with node, Client(node.endpoint) as client:
        assert client.status().db_size_in_use < QUOTA // 2
        assert [alarm.member_id for alarm in client.alarms().alarms] == [own]
        client.alarms("DEACTIVATE", "NOSPACE", own)
        client.put(b"accepted")
