"""When a member counts as silent, so that an empty node may replace it."""

from types import SimpleNamespace
from unittest.mock import Mock

from kvnode.server.consensus.member_links import PING_SECONDS, MemberLinks


def test_silence_starts_when_this_member_listens_and_outlasts_the_pings() -> None:
    loop = SimpleNamespace(now=100.0, add_source=Mock(), every=Mock())
    links = MemberLinks(loop, Mock(), Mock(), Mock())  # type: ignore[arg-type]
    links.set_members({1: ["http://a:1"], 2: ["http://b:1"]})
    loop.now += PING_SECONDS
    assert not links.has_been_silent(2, 0.1)
    loop.now += PING_SECONDS
    assert links.has_been_silent(2, 0.1) and not links.has_been_silent(2, 10)
    links.last_seen[2] = loop.now
    assert not links.has_been_silent(2, 0.1)
