"""A follower soon repeats a request for a read index, even if no connection reports the loss."""

import pytest

from kvnode.base.codes import Code
from kvnode.net.peers.peer_frames import PeerFrame
from kvnode.raft.codec import decode_message
from kvnode.raft.types import READ_INDEX, READ_INDEX_RESPONSE
from tests.oracle.requests import Range
from tests.sim.fault_free import fault_free_cluster
from tests.sim.links import Net
from tests.sim.world import SECOND
from tests.support.config import TIMINGS


@pytest.mark.parametrize("lost_type", [READ_INDEX, READ_INDEX_RESPONSE])
@pytest.mark.parametrize(
    ("timing", "seconds"),
    [(TIMINGS["k3s"], 0.5), (TIMINGS["kubeadm"], 0.5), ((10, 100), 0.1), ((700, 7000), 0.7)],
)
def test_a_read_survives_two_lost_messages(
    monkeypatch: pytest.MonkeyPatch, timing: tuple[int, int], seconds: float, lost_type: int
) -> None:
    sent_at: list[float] = []
    codes: list[int] = []
    send = Net.send

    def lose_two(net: Net, to: int, kind: int, payload: bytes, urgent: bool = False) -> bool:
        if kind == PeerFrame.MESSAGE and decode_message(payload).type == lost_type:
            sent_at.append(sim.world.now / SECOND)
            if len(sent_at) <= 2:
                return True
        return send(net, to, kind, payload, urgent)

    with fault_free_cluster(*timing) as sim:
        sim.network.long_delays = 0
        sim.wait(2)
        monkeypatch.setattr(Net, "send", lose_two)
        sim.others[0].gateway.paths.own.read(Range(b"k").encode(), lambda c, _: codes.append(c))
        sim.until(lambda: len(sent_at) == 2, 10)
        assert sent_at[1] - sent_at[0] < 1.05 * seconds
        sim.until(lambda: codes == [Code.OK], 10)
        assert sent_at[2] - sent_at[1] == pytest.approx(seconds, rel=0.05)
