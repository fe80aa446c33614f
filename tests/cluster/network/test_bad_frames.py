"""A malformed frame on the peer port is dropped, and no process exits."""

from collections.abc import Iterator
from pathlib import Path

from kvnode._core.codec.envelope import build_batch
from kvnode.client.client import Client
from kvnode.net.frames import ChangeMember, Frame
from kvnode.net.members import Member, MemberOp, encode_members
from kvnode.net.peers.peer_frames import Forwarded, PeerFrame
from kvnode.net.peers.peer_header import HEADER_BYTES, PeerHeader, decode_header
from kvnode.raft.codec import encode_message
from kvnode.raft.types import HEARTBEAT, PROPOSE, Entry, Message
from tests.support.clients.peer_frames import FIRST_START
from tests.support.clients.zmtp import MORE, Raw
from tests.support.servers.cluster import Cluster, serving

SENDER = 77


def bad_frames(to: int) -> Iterator[tuple[int, bytes]]:
    for kind in set(PeerFrame) - {PeerFrame.CLUSTER_REQUEST}:
        yield from ((kind, b"\1" * size) for size in range(40))
    yield PeerFrame.LEASE_REQUEST, Forwarded(1, Frame.KEEP_ALIVE, b"\1").encode()
    row = encode_members([Member(to, "x", ("http://127.0.0.1:1",), incarnation=1 << 63, format=99)])
    for op, member, table in [
        (MemberOp.ADD, 5, b""),
        (MemberOp.ADD, 0, row),
        (99, to, row),
        (MemberOp.PUBLISH, to, row),
    ]:
        for kind in (PeerFrame.MEMBER_REQUEST, PeerFrame.JOIN_REQUEST):
            yield kind, ChangeMember(1, op, member, table).encode()
    for term in (0, 2**64 - 1):
        yield PeerFrame.MESSAGE, encode_message(Message(HEARTBEAT, to, SENDER, term))
    for batch in (b"x", build_batch([], 255)):
        entries = (Entry(0, 0, 0, batch),) * 2
        yield PeerFrame.MESSAGE, encode_message(Message(PROPOSE, to, SENDER, 0, entries=entries))


def test_malformed_frames_end_no_process(tmp_path: Path) -> None:
    with serving(Cluster(tmp_path, 2, "--auto-join")) as cluster:
        before = [node.process_ids() for node in cluster.nodes]
        for node in cluster.nodes:
            ids = cluster.status(node).header
            with Raw(int(node.peer_url.rpartition(":")[2]), timeout=30) as peer:
                for kind, payload in [*bad_frames(ids.member_id), (PeerFrame.CLUSTER_REQUEST, b"")]:
                    header = PeerHeader(kind, ids.cluster_id, SENDER, 0, FIRST_START)
                    peer.message(header.encode(), MORE)
                    peer.message(payload)
                while (response := peer.read_frame()).startswith(b"\x04PING"):
                    pass
                assert decode_header(response[:HEADER_BYTES]).kind == PeerFrame.CLUSTER
            with Client(node.endpoint, timeout=30) as client:
                client.put(b"k", b"v")
                assert {member.name for member in client.member_list().members} == {"n0", "n1"}
            node.wait_line("broke the protocol")
            assert not [line for line in list(node.tail) if "it stops" in line]
        assert [node.process_ids() for node in cluster.nodes] == before
