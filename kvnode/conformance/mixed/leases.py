"""Several leases that come and go.

The binding must keep them alive despite the faults. They are checked after each test round. The
real TTLs are long, so that none expires on a slow machine.

Each lease has a TTL of its own, which identifies it in a response. For most, the proxy reports a
short one. A slow binding may then report a loss, but not again and again while rounds pass quickly.
"""

from dataclasses import dataclass
from itertools import count
from random import Random
from time import monotonic

from kvnode.base.codes import Kind
from kvnode.conformance.frames import RESPONSE_TYPES
from kvnode.conformance.mixed.network import FaultyNetwork
from kvnode.conformance.proxy import Message
from kvnode.conformance.rules import Rule, Violation
from kvnode.conformance.trial import TRIES, Trial

LEASES_MAX = 6
REAL_TTL = 36_000
SHORT_TTL = 6
QUICK_ROUNDS = 2
"""If so many whole rounds fit into the last half of a TTL, a renewal had time too."""


@dataclass
class RandomLease:
    command: int
    is_short: bool
    id: int = 0
    granted: bool = False
    revoke_command: int = 0


class RandomLeases:
    """Grants and revokes leases through the binding, and checks what it reports."""

    def __init__(self, trial: Trial, network: FaultyNetwork, random: Random) -> None:
        self.trial = trial
        self.network = network
        self.random = random
        self.open: dict[int, RandomLease] = {}  # by real TTL
        self._ttls = count(REAL_TTL)
        self._round_ends: list[float] = []
        self._rounds_with_losses: set[int] = set()  # only the quick ones

    def shorten(self, message: Message) -> None:
        """A fault that reports the short TTL, and learns the IDs."""
        for response in message.frame.responses:
            if response.kind in (Kind.LEASE_GRANT, Kind.LEASE_KEEP_ALIVE) and not response.code:
                decoded = RESPONSE_TYPES[response.kind].FromString(response.body)
                if lease := self.open.get(decoded.TTL):
                    lease.id = decoded.ID
                    if lease.is_short:
                        decoded.TTL = SHORT_TTL
                    response.body = decoded.SerializeToString()

    def change(self) -> None:
        """Starts to grant a lease, or perhaps to revoke one."""
        adapter = self.trial.adapter
        random = self.random
        if len(self.open) < LEASES_MAX and adapter.has("lease"):
            ttl = next(self._ttls)
            self.open[ttl] = RandomLease(
                adapter.send("lease", ttl=ttl), is_short=random.random() < 0.8
            )
        elif self.open and random.random() < 0.2:
            lease = random.choice(list(self.open.values()))
            lease.revoke_command = adapter.send("revoke", lease=lease.command)

    async def check(self) -> None:
        """Checks what has happened to each lease in this round."""
        self._round_ends.append(monotonic())
        for ttl, lease in list(self.open.items()):
            if lease.revoke_command:
                await self._check_revoke(lease)
            elif not lease.granted:
                await self._check_grant(lease)
            elif self.trial.adapter.replies[lease.command]:
                self._check_loss(lease)
            if not lease.granted:
                del self.open[ttl]

    def _may_fail(self, *kinds: Kind) -> bool:
        return self.network.session_lost or any(map(self.network.refusals, kinds))

    async def _check_grant(self, lease: RandomLease) -> None:
        trial = self.trial
        trial.rule = Rule.RETRY
        reply = await trial.reply(lease.command, f"the lease of command {lease.command}")
        if "error" not in reply or not self._may_fail(Kind.LEASE_GRANT, Kind.LEASE_KEEP_ALIVE):
            trial.compare(reply, granted=True)
            lease.granted = True

    async def _check_revoke(self, lease: RandomLease) -> None:
        trial = self.trial
        trial.rule = Rule.REVOKE
        lease.granted = False
        reply = await trial.reply(lease.revoke_command)
        if "error" in reply or self._may_fail(Kind.LEASE_REVOKE):
            return  # A binding may have a deadline of its own for this.
        if await self._exists(lease):
            raise Violation(trial.rule, f"LEASE_REVOKE for {lease.id}", "the lease still exists")

    async def _exists(self, lease: RandomLease) -> bool:
        await self.trial.cluster.settled_revision()
        return (await self.trial.store.time_to_live(lease.id)).ttl > 0

    def _check_loss(self, lease: RandomLease) -> None:
        lease.granted = False
        recent = sum(1 for end in self._round_ends if end > monotonic() - SHORT_TTL / 2)
        if recent > QUICK_ROUNDS:
            self._rounds_with_losses.add(len(self._round_ends))
        if not lease.is_short or len(self._rounds_with_losses) == TRIES:
            raise Violation(
                Rule.RENEW,
                f"the lease of command {lease.command} stays alive",
                "it was reported as lost, while other requests got their responses",
            )

    async def revoke_all(self) -> None:
        """Revokes the leases as another client. The binding must notice it for the short ones."""
        self.trial.rule = Rule.LEASE_GONE
        for lease in self.open.values():
            if not await self._exists(lease):
                raise Violation(Rule.REVOKE, f"the lease {lease.id} exists", "it was revoked")
            await self.trial.store.revoke(lease.id)
        for lease in self.open.values():
            if lease.is_short:
                await self.trial.expect(lease.command, lost=True)
