"""The two rounds that admit a member after a start, on links in memory."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from kvnode.base.integer_types import MemberID
from kvnode.config.node_config import Config
from kvnode.net.peers.peer_frames import PeerFrame, incarnation_after
from kvnode.net.peers.peer_header import ReceivedFrame
from kvnode.net.peers.sender_check import WAS_REMOVED
from kvnode.raft.configuration import Configuration
from kvnode.server.bootstrap.identity import Identity, read_identity_file, write_identity
from kvnode.server.bootstrap.start_files import StartFiles
from kvnode.server.consensus.member_links import MemberLinks
from kvnode.server.consensus.safeguards.stale_copy_detector import StaleCopyDetector
from kvnode.server.process import NodeLayout
from tests.support.faults.flipped_bits import flip

ORIGINAL = b"11112222"


class Network:
    """Three members. The frames of a `silent` member wait."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.loop: Any = SimpleNamespace(now=0.0)
        self.up: dict[int, StaleCopyDetector] = {}
        self.frames: list[tuple[int, ReceivedFrame]] = []
        self.silent = 0
        self.refused: set[int] = set()

    def start(self, member: int, starts: bytes = b"1111") -> StaleCopyDetector:
        def send(to: int, kind: int, payload: bytes, urgent: bool = False) -> bool:
            self.frames.append((to, ReceivedFrame(member, kind, payload, b"")))
            return True

        self.stop(member)
        links = MemberLinks(self.loop, Mock(), Mock(), Mock())
        links.net = Mock(
            send=send,
            reached=lambda: [m for m in self.up if m != member],
            reply=lambda frame, *rest: send(frame.sender, *rest),
        )
        links.handlers[PeerFrame.OLD_COPY] = lambda _: self.refuse(member)
        layout = NodeLayout(str(self.folder / str(member)), "")
        layout.memtables.close()
        Path(layout.member).mkdir(parents=True, exist_ok=True)
        start = Mock(
            member=member, incarnation=incarnation_after(starts), starts=starts, config=Config()
        )
        node = Mock(configuration=Configuration(tuple(map(MemberID, (1, 2, 3)))), sole=False)
        self.up[member] = StaleCopyDetector(start, self.loop, node, links, StartFiles(layout))
        return self.up[member]

    def stop(self, *members: int) -> None:
        for member in self.up.keys() & members:
            self.up.pop(member).files.close()

    def refuse(self, member: int) -> None:
        self.refused.add(member)
        self.stop(member)

    def tick(self, seconds: float = 0.1) -> None:
        self.loop.now += seconds
        for detector in self.up.values():
            detector.on_tick()
        while due := [item for item in self.frames if item[1].sender != self.silent]:
            self.frames.remove(due[0])
            to, frame = due[0]
            if to in self.up:
                self.up[to].members.handlers[frame.kind](frame)


@pytest.fixture
def net(tmp_path: Path) -> Any:
    """Only member 1 knows of the second start of member 3, and only from its file."""
    net = Network(tmp_path)
    net.start(1)
    net.start(3, ORIGINAL)
    net.tick()
    net.tick(1.1)
    net.stop(3)
    net.start(1)
    net.start(2)
    yield net
    net.stop(1, 2, 3)


@pytest.mark.parametrize("unseen", [0, 1, 2, 5000])
def test_a_copy_is_admitted_by_nobody_if_one_member_knows(net: Network, unseen: int) -> None:
    copy = net.start(3, b"1111" + b"copy" * unseen)
    net.silent = 1
    net.tick(60)  # The wait begins with the first response.
    net.tick(2.5)
    assert copy.waiting and copy.checked == {2}
    net.silent = 0
    net.tick()
    assert net.refused == {3} and not copy.members.admitted
    original = net.start(3, ORIGINAL + b"3333" * unseen)
    net.tick()
    assert original.members.admitted == {1, 2}


def test_a_member_that_is_down_or_silent_delays_a_start_only_for_a_while(net: Network) -> None:
    member, net.silent = net.start(3, ORIGINAL), 2
    net.tick()
    net.tick(2.5)
    assert not member.members.admitted and not member.members.send_message(1, b"", True)
    net.tick(1)
    assert member.members.admitted == {1}
    net.stop(2)
    member = net.start(3, ORIGINAL)
    net.tick()
    net.tick(0.9)
    assert not member.members.admitted
    net.tick(0.2)
    assert member.members.admitted == {1}


def test_corrupt_known_starts_mark_no_member_stale(
    net: Network, caplog: pytest.LogCaptureFixture
) -> None:
    path = net.up[1].files.path
    net.stop(1)
    flip(path, path.read_bytes().index(b"\n") - 1, 0)
    net.start(1)
    original = net.start(3, ORIGINAL)
    net.tick()
    assert original.members.admitted == {1, 2} and "known-starts is corrupt" in caplog.text


@pytest.mark.parametrize(("why", "may_be_lifted"), [("an older copy", True), (WAS_REMOVED, False)])
def test_a_removed_member_stays_fenced_off(net: Network, why: str, may_be_lifted: bool) -> None:
    files = net.up[1].files
    write_identity(files.layout, Identity("n1", 1, 1, ()))
    files.fence_off(why)
    assert read_identity_file(files.layout)["old_copy"] == may_be_lifted
