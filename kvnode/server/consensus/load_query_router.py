"""Carries load queries between the gateways of a cluster (server/gateway/load/queries).

A load query asks every gateway what its clients do, as for `kvnode top`. Gateways have no
connections to each other, so the query and the answers pass through consensus.

It needs no leader, and keeps nothing about a query. The gateway that asks has the timeout.

Invariant: a frame from another member goes only to this member's gateways, so it can't loop.
"""

from collections.abc import Callable

from kvnode.net.frames import Frame, LoadAnswer, LoadQuery
from kvnode.net.link import Endpoint, Peer
from kvnode.net.peers.peer_frames import PeerFrame
from kvnode.server.consensus.member_links import MemberLinks, decoding


class LoadQueryRouter:
    def __init__(
        self,
        member: int,
        server: Endpoint,
        send_to_gateways: Callable[[int, bytes], None],
        members: MemberLinks,
    ) -> None:
        self.member = member
        self.server = server
        self.send_to_gateways = send_to_gateways
        self.members = members
        self.askers: dict[int, Peer] = {}  # by the gateway's number
        members.handlers[PeerFrame.LOAD_QUERY] = decoding(LoadQuery.decode, self._deliver_query)
        members.handlers[PeerFrame.LOAD_ANSWER] = decoding(LoadAnswer.decode, self._deliver_answer)

    def on_query(self, gateway: Peer, payload: bytes) -> None:
        """Handle a gateway's LOAD_QUERY frame."""
        query = LoadQuery.decode(payload)
        self.askers[query.asking_gateway] = gateway
        if query.member == self.member:
            self._deliver_query(self.member, query)
        elif not self.members.send(query.member, PeerFrame.LOAD_QUERY, payload, urgent=True):
            # A count of 0 tells the gateway that this member can't be reached, so it need not wait.
            self._deliver_answer(query.member, query.answer(gateway=0, gateway_count=0, load=b""))

    def on_answer(self, payload: bytes) -> None:
        """Handle a gateway's LOAD_ANSWER frame."""
        answer = LoadAnswer.decode(payload)
        if answer.asking_member == self.member:
            self._deliver_answer(self.member, answer)
        else:  # it is too large to go ahead of the heartbeats
            self.members.send(answer.asking_member, PeerFrame.LOAD_ANSWER, payload)

    def _deliver_query(self, sender: int, query: LoadQuery) -> None:
        is_member = sender == self.member or sender in self.members.last_seen
        if is_member and (query.asking_member, query.member) == (sender, self.member):
            self.send_to_gateways(Frame.LOAD_QUERY, query.encode())

    def _deliver_answer(self, sender: int, answer: LoadAnswer) -> None:
        asker = self.askers.get(answer.asking_gateway)
        if asker is not None and answer.member == sender:
            self.server.send(asker, Frame.LOAD_ANSWER, answer.encode())
