"""Judges the link to one peer from the events of its two connections, and logs what is wrong.

A peer counts as connected (`reached`) while its control connection is open. A network with a wrong
MTU drops only large packets. Heartbeats then pass while entries don't, and Raft would keep a leader
that can't replicate. So:

  - libzmq closes the bulk connection after 4 to 5 s without progress. The control connection stays
    open.
  - This member now blocks the link. Raft sees an ordinary partition, and elects another leader if
    it has to.
  - A new bulk connection proves nothing, because its handshake may need only small packets. So it
    carries an MTU probe, and only the response to that ends the block.

A slow link that keeps its connections is never blocked. If the bulk connection was only reset, the
probe passes at once, and the block is too short for an election.

If only a peer's main thread hangs, its libzmq keeps the connections open, and queues all that
arrives. Each heartbeat then takes 8 KB of its memory. So a connected peer that answers no PING for
HUNG_ROUNDS counts as unresponsive, and is sent no Raft messages until it answers one.

Time is counted in rounds of pings, which take a second each.

Invariants:
  1. Only the link to a connected peer is blocked. A peer that has restarted needs no probe.
  2. Each warning is logged at most once in REPEAT_ROUNDS, however often its fault comes and goes.
"""

import logging
from collections.abc import Sequence

log = logging.getLogger("peers")

# A connection that is down for this long is a fault. After a mere reset, it is back sooner.
RECONNECT_ROUNDS = 3
# A frozen peer loses its connections within 5 s. One that is connected but silent for longer is
# running. It responds over connections that it dials itself, so it probably can't dial this member.
SILENT_ROUNDS = 7
# This is far longer than the round trip of a slow link, which must not be taken for a hang.
HUNG_ROUNDS = 30
REPEAT_ROUNDS = 60
# Each new bulk connection gets an MTU probe at once. If a middlebox resets connections that carry
# large frames, probes and dials would follow each other without a pause.
ROUND_PROBES_MAX = 3
SKEW_US_MAX = 1_000_000  # etcd warns at the same difference

_REFUSES = (
    "member %x refuses connections at %.200r: check that it is running, and that no firewall or "
    "route rejects them"
)
_UNREACHABLE = "member %x can't be reached at %.200r: check its machine, and the network to it"
# A dial fails in the same ways if either side refuses the other's certificate.
_OR_CERTIFICATE = ". With TLS, also check both members' logs for a refused certificate"
_SILENT = (
    "member %x accepts connections, but sends nothing: it probably can't connect to this member "
    "at %.200r. Each member must be able to dial every other: check the firewall, and that "
    "member's log"
)
_BLOCKED = (
    "member %x at %.200r answers small messages, but large ones don't reach it, so it counts as "
    "cut off: check the MTU of the network between the two members"
)
_SKEWED = (
    "the clock of member %x differs from this member's by at least %.1f s: check the time service "
    "on both machines"
)


class LinkHealth:
    """The state of the link to `member`, which is dialed at `urls`."""

    def __init__(self, member: int, urls: Sequence[str]) -> None:
        self.member = member
        self.urls = urls
        self.reached = False  # a control connection is established
        self.blocked = False
        self.hung = False
        self._bulk_open: set[bytes] = set()  # the endpoints with an established bulk connection
        self._unreached_rounds = 0
        self._failed_dials = 0  # in those rounds
        self._silent_rounds = 0  # since the last response to a PING
        self._bulk_down_rounds = 0
        self._probes = 0  # unanswered ones in this round
        self._quiet_rounds: dict[str, int] = {}  # until each warning may be repeated

    @property
    def works(self) -> bool:
        """Whether every kind of frame can be sent."""
        return self.reached and bool(self._bulk_open) and not self.blocked

    def set_reached(self, reached: bool) -> None:
        """Notes that the control connection has opened or closed."""
        self.reached = reached
        self.blocked = self.blocked and reached
        self.hung = False
        self._unreached_rounds = self._failed_dials = 0
        self._silent_rounds = self._bulk_down_rounds = 0

    def on_failed_dial(self) -> None:
        self._failed_dials += 1

    def on_bulk_opened(self, endpoint: bytes) -> None:
        self._bulk_open.add(endpoint)

    def on_bulk_closed(self, endpoint: bytes) -> None:
        if endpoint in self._bulk_open:  # otherwise a dial has failed, and another URL may work
            self._bulk_open.remove(endpoint)
            self.blocked = self.reached

    def take_probe(self) -> bool:
        """Returns whether to send an MTU probe now, and counts it."""
        is_due = self.blocked and bool(self._bulk_open) and self._probes < ROUND_PROBES_MAX
        self._probes += is_due
        return is_due

    def on_probe_passed(self) -> None:
        self.blocked = False
        self._bulk_down_rounds = self._probes = 0

    def on_response(self, skew_us: int = 0) -> None:
        """Notes that the peer has answered or refused a PING, and how far the clocks differ."""
        self._silent_rounds = 0
        self.hung = False
        if skew_us > SKEW_US_MAX:
            self._warn(_SKEWED, skew_us / 1e6)

    def on_round(self, own_urls: Sequence[str]) -> None:
        """Advances the time by a round. Call it before the round's PING is sent."""
        self._quiet_rounds = {
            text: rounds - 1 for text, rounds in self._quiet_rounds.items() if rounds > 1
        }
        self._probes = 0
        if not self.reached:
            self._check_dials()
            return
        self._check_bulk()
        self._silent_rounds += 1
        self.hung = self._silent_rounds >= HUNG_ROUNDS
        if self._silent_rounds >= SILENT_ROUNDS:
            self._warn(_SILENT, ",".join(own_urls))

    def _check_dials(self) -> None:
        self._unreached_rounds += 1
        if self._unreached_rounds == RECONNECT_ROUNDS:
            # libzmq doesn't say why a dial has failed. But a refused one is repeated twice a
            # second, and one without a response takes two seconds.
            refuses = self._failed_dials > RECONNECT_ROUNDS * len(self.urls)
            text = _REFUSES if refuses else _UNREACHABLE
            self._warn(text + _OR_CERTIFICATE, ",".join(self.urls))
            self._unreached_rounds = self._failed_dials = 0

    def _check_bulk(self) -> None:
        self._bulk_down_rounds = 0 if self.works else self._bulk_down_rounds + 1
        if self._bulk_down_rounds >= RECONNECT_ROUNDS:
            self.blocked = True  # also if the bulk connection has never opened
            # Blame the MTU only if the last small PING was answered.
            if not self._silent_rounds:
                self._warn(_BLOCKED, ",".join(self.urls))

    def _warn(self, text: str, detail: object) -> None:
        if text not in self._quiet_rounds:
            self._quiet_rounds[text] = REPEAT_ROUNDS
            log.warning(text, self.member, detail)
