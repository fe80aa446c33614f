"""The clients that hold leases, and the checks of the responses that they get.

A client grants a lease, attaches keys to it, and sends keep-alives and TimeToLive beside its other
requests. Some keep-alives come late in the TTL, or after it. In the end it revokes the lease, or
dies.

 - A lease is not reported as ended, or as shorter, while an acknowledged TTL is running.
 - A lease is not reported with much more than its TTL left, nor as alive after its revoke.
"""

from collections.abc import Callable
from math import inf
from typing import TYPE_CHECKING

from kvnode.base.codes import Kind
from kvnode.proto import rpc_pb2 as pb
from tests.oracle.requests import LeaseGrant, LeaseRevoke
from tests.sim.effects import Effect
from tests.sim.member_order import revision_of
from tests.sim.world import SECOND, Steps

if TYPE_CHECKING:
    from tests.sim.clients import Client
    from tests.sim.gateway import Gateway

DEATH_CHANCE = 0.15  # before each keep-alive
LATE_CHANCE = 0.3  # of each keep-alive
TIME_TO_LIVE_CHANCE = 0.3  # after each keep-alive
# A gateway's stall is noticed after a second, and lease time then goes back to its beginning.
EXTRA_SECONDS_MAX = 1


class Holder:
    """Sends the requests of one lease, through its client's current member and gateway."""

    def __init__(self, client: Client, grant: LeaseGrant) -> None:
        self.client = client
        self.sim = client.sim
        self.world = client.sim.world
        self.grant = grant
        self.ttl_us = grant.ttl * SECOND
        self.is_alive = False  # until the grant has succeeded
        # These are in the world's time.
        self.promised_at = -inf  # when the latest request was sent that got the full TTL
        self.revoke_sent_at = self.revoked_at = inf

    @property
    def is_recent(self) -> bool:
        """Whether the lease lives, or has ended only a short while ago."""
        return self.world.now < self.promised_at + 2 * self.ttl_us

    def on_grant_sent(self) -> None:
        self._confirm_grant = self._begin_renewal()

    def on_granted(self) -> None:
        self._confirm_grant()
        self.is_alive = True
        self.world.spawn(self._keep_alive())

    def revoke(self) -> LeaseRevoke:
        self.is_alive = False
        self.revoke_sent_at = self.world.now
        return LeaseRevoke(self.grant.lease)

    def on_revoked(self) -> None:
        self.revoked_at = self.world.now
        self.send_keep_alive()

    def _keep_alive(self) -> Steps:
        while self.is_alive and not self.sim.ended and not self.world.chance(DEATH_CHANCE):
            self.send_keep_alive()
            pause_us = self.ttl_us // 3
            if self.world.chance(LATE_CHANCE):
                pause_us = self.world.between(2 * pause_us, 4 * pause_us)
            if self.world.chance(TIME_TO_LIVE_CHANCE):
                self.world.after(self.world.between(0, pause_us), self._send_time_to_live)
            yield pause_us
        self.is_alive = False

    def _begin_renewal(self) -> Callable[[], None]:
        """Returns what to call if the request that is sent now gets the full TTL."""
        sent_at, lease_times = self.world.now, self.sim.leases.lease_times()

        def confirm() -> None:
            self.promised_at = max(self.promised_at, sent_at)
            self.sim.leases.on_promise(self.grant.lease, lease_times)

        return confirm

    def send_keep_alive(self) -> None:
        confirm = self._begin_renewal()
        is_late = 0.75 < (self.world.now - self.promised_at) / self.ttl_us < 1

        def seconds_left(body: bytes) -> int | None:
            if not (ttl := pb.LeaseKeepAliveResponse.FromString(body).TTL):
                self.world.count(Effect.FAILED_KEEP_ALIVE)
                self.is_alive = False
                return None
            self.world.count(Effect.LATE_KEEP_ALIVE if is_late else Effect.KEEP_ALIVE)
            if ttl != self.grant.ttl:
                self._fail(f"is reported as renewed for {ttl} s")
            confirm()
            return ttl

        request = pb.LeaseKeepAliveRequest(ID=self.grant.lease)
        self._ask(Kind.LEASE_KEEP_ALIVE, request.SerializeToString(), seconds_left)

    def _send_time_to_live(self) -> None:
        def seconds_left(body: bytes) -> int | None:
            response = pb.LeaseTimeToLiveResponse.FromString(body)
            if response.TTL < 0:
                return None
            self.world.count(Effect.TIME_TO_LIVE)
            if response.grantedTTL != self.grant.ttl:
                self._fail(f"is reported as granted for {response.grantedTTL} s")
            return response.TTL

        request = pb.LeaseTimeToLiveRequest(ID=self.grant.lease, keys=self.world.chance(0.5))
        self._ask(Kind.LEASE_TIME_TO_LIVE, request.SerializeToString(), seconds_left)

    def _ask(self, kind: Kind, request: bytes, seconds_left: Callable[[bytes], int | None]) -> None:
        """Sends a request. `seconds_left` reads its response; None means an ended lease."""
        sent_at, promised_at, token = self.world.now, self.promised_at, self.client.token

        def read(gateway: Gateway, sent_at_arrival: int) -> None:
            def done(code: int, body: bytes) -> None:
                if not code:
                    order = self.sim.member_order
                    order.on_read(gateway.host, kind.name, revision_of(body), sent_at_arrival)
                    self._check(seconds_left(body), sent_at, promised_at)

            gateway.ask_lessor(kind, request, done, token)

        self.client.send_beside(read)

    def _check(self, seconds: int | None, sent_at: int, promised_at: float) -> None:
        """Checks a response against the last promise that the holder had when it asked."""
        # Any member may have led since, so the fastest clock decides.
        owed_us = self.ttl_us - (self.world.now - promised_at) * self.sim.fastest_rate
        if seconds is None:
            if owed_us > 0 and self.world.now < self.revoke_sent_at:
                self._fail(f"is reported as ended, with {owed_us / SECOND:.3f} s left")
        elif sent_at >= self.revoked_at:
            self._fail("is reported as alive after its revoke")
        elif not owed_us // SECOND <= seconds <= self.grant.ttl + EXTRA_SECONDS_MAX:
            self._fail(f"is reported with {seconds} s left")

    def _fail(self, text: str) -> None:
        raise self.sim.violated(f"lease {self.grant.lease} of {self.grant.ttl} s {text}")
