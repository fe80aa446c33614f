"""When a member confirms the notice of its removal."""

from unittest.mock import Mock

import pytest

from kvnode.net.frames import ChangeNotice
from kvnode.net.members import MemberOp
from kvnode.server.consensus.membership.notices import NoticeReceiver
from kvnode.server.heartbeats import INTERVAL_SECONDS, Heartbeats

LEADER = 1
NOTICE = ChangeNotice(7, MemberOp.REMOVE)
PROCESSES = "applier", "gateway-0", "gateway-1"


@pytest.mark.parametrize("hung", [None, *PROCESSES])
def test_a_member_waits_for_its_gateways_unless_a_process_hangs(hung: str | None) -> None:
    heartbeats = Heartbeats(gateways=2, clock_us=lambda: 10**9)
    for title in PROCESSES:
        heartbeats.beat(title, blocked_seconds=INTERVAL_SECONDS * (3 if title == hung else 1))
    server, links, gateways = Mock(), Mock(handlers={}), [Mock(), Mock()]
    receiver = NoticeReceiver(server, gateways, links, heartbeats.is_any_overdue)
    receiver.on_notice(LEADER, NOTICE)
    assert [call.args[0] for call in server.send.call_args_list] == gateways
    for gateway in gateways:
        assert links.send.call_count == (1 if hung else 0)
        receiver.on_prepared(gateway, NOTICE.encode())
    assert links.send.call_count == 1
