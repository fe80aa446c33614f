"""The alarms of the page, from the texts that members really send."""

import pytest

from kvnode.console.alarms import explain_alarms
from kvnode.proto.rpc_pb2 import CORRUPT, NOSPACE
from kvnode.server.gateway.handlers.maintenance import alarm_text
from kvnode.server.gateway.member.status import describe_stalls
from kvnode.storage.disk.disk_space import DATABASE_FULL_TEXT, QUORUM_FULL_TEXT, DiskSpace

NAMES = {1: "a", 2: "b", 3: "c"}
BOTH_FULL = [alarm_text(NOSPACE, 1), alarm_text(NOSPACE, 2)]


@pytest.mark.parametrize(
    ("errors", "title", "members"),
    [
        (dict.fromkeys(NAMES, BOTH_FULL), "quota", ["a", "b"]),
        (
            {1: ["memberID:2 alarm:NOSPACE ", "alarm:NOSPACE", alarm_text(NOSPACE, 9)]},
            "quota",
            ["b"],
        ),
        ({1: [alarm_text(CORRUPT, 2)], 2: ["in quarantine: damaged data"]}, "corrupt", ["b"]),
        ({1: [alarm_text(CORRUPT, 0x6B766E6F << 32)]}, "fenced", []),
        (
            {1: [DiskSpace("/").text()], 2: [DATABASE_FULL_TEXT], 3: [QUORUM_FULL_TEXT]},
            "disk",
            ["a", "b"],
        ),
        ({3: [describe_stalls({"applier": 20}, 10), "etcdserver: no leader"]}, "hangs", ["c"]),
        # Members of release 0.4 send these texts.
        ({1: ["damaged data was found 2 times: see the server log"]}, "was found", ["a"]),
        ({1: ["the disks of too many members are almost full: writes are refused"]}, "disk", []),
        ({1: ["the process applier has made no progress for 20 s"]}, "hangs", ["a"]),
        ({1: ["something new"], 2: ["something new"]}, "problem", ["a", "b"]),
    ],
)
def test_an_alarm_appears_once(
    errors: dict[int, list[str]], title: str, members: list[str]
) -> None:
    (alarm,) = explain_alarms(errors, NAMES)
    assert title in alarm["title"] and alarm["members"] == members
