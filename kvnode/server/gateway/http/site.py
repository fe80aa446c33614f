"""What the HTTP pages know of their gateway.

Invariant: a scrape sends no request to another process. It reads shared memory and this gateway's
database. The other gateways' numbers of watchers, connections and pending proposals are those that
they last published.
"""

import asyncio
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING

from kvnode._core.mvcc import counts
from kvnode._core.shared import meters, metrics
from kvnode._core.shared.counters import LEASES_EXPIRED, LEASES_RENEWED
from kvnode.base.errors import ConfigError
from kvnode.base.system.process_usage import read_usage
from kvnode.server.gateway.context.turns import TurnScheduler
from kvnode.server.gateway.grpc.connection import Http2
from kvnode.server.gateway.http.metrics import MetricReadings, count_probe, render
from kvnode.server.gateway.member.local_member import LocalMember
from kvnode.server.gateway.member.readiness import Readiness
from kvnode.server.gateway.watches.watch_hub import WatchHub
from kvnode.server.gateway.writes.proposer import Proposer
from kvnode.server.process import ProcessContext

if TYPE_CHECKING:
    from kvnode.net.tls.certificates import Certificates


class HttpSite:
    """It also implements `local_calls.LocalServices`."""

    def __init__(
        self,
        context: ProcessContext,
        turns: TurnScheduler,
        member: LocalMember,
        readiness: Readiness,
        proposer: Proposer,
        hub: WatchHub,
        http2: Http2,
        certificates: Certificates | None,
    ) -> None:
        self.context = context
        self.member = member
        self.proposer = proposer
        self.hub = hub
        self.http2 = http2
        self.certificates = certificates
        self.events_published = 0
        self.config = context.config
        self.member_id = context.member
        self.cluster_id = context.cluster
        self.command = context.command
        self.open_local = self.http2.open_local
        self.request_turn = turns.soon
        self.status = member.status
        self.downgrade = member.downgrade
        self.why_not_ready = readiness.why_not_ready
        self.read = member.requests.read  # no metric counts these reads
        self.accounts = self.http2.accounts
        self.count_probe = count_probe

    def auth_enabled(self) -> bool:
        enabled, _ = self.member.users.refresh_state()
        return enabled

    @cached_property
    def regions(self) -> list[meters.Region]:
        count = meters.GATEWAY + self.config.gateways
        return [meters.Region(self.context.layout.counters, number) for number in range(count)]

    def process_ids(self) -> dict[str, int]:
        """Return the pid of each process by its title. It is 0 for one that has never run."""
        numbers = {
            "supervisor": meters.SUPERVISOR,
            "applier": meters.APPLIER,
            "consensus": meters.CONSENSUS,
            "relay": meters.RELAY,
        }
        numbers |= {f"gateway-{n}": meters.GATEWAY + n for n in range(self.config.gateways)}
        return {title: self.regions[number].process_id for title, number in numbers.items()}

    async def metrics(self) -> bytes:
        """Return the body of /metrics. The parts that take milliseconds run in a thread."""
        metrics.SCRAPES.add()
        self.publish()
        member = self.member
        status = self.status()
        _, auth_revision = member.users.refresh_state()
        keys = 0
        if member.view.store is not None and not status.quarantine:
            with member.view.begin_read() as txn:
                keys, _ = counts.total(txn)
        members = [] if status.quarantine else [row.id for row in member.members()]
        expiries = dict(self.certificates.expiries) if self.certificates else {}

        def read_files_and_render() -> bytes:
            if self.config.peer_tls.cert_file:
                from kvnode.net.tls.certificates import expiries_of  # this loads OpenSSL

                with suppress(ConfigError, OSError):  # the relay logs these errors
                    for kind, expiry in expiries_of(self.config.peer_tls).items():
                        expiries[f"peer-{kind}"] = expiry
            readings = MetricReadings(
                member_id=self.member_id,
                status=status,
                regions=self.regions,
                use=read_usage(self.process_ids()),
                keys=keys,
                auth_revision=auth_revision,
                members=members,
                certificates=expiries,
                leases_renewed=member.counters.get(LEASES_RENEWED),
                leases_expired=member.counters.get(LEASES_EXPIRED),
                is_extensive=self.config.metrics == "extensive",
            )
            return render(readings)

        return await asyncio.to_thread(read_files_and_render)

    def publish(self) -> None:
        """Copy the counters of the proposer, the watch hub and HTTP/2 into shared memory."""
        hub = self.hub
        metrics.PROPOSALS_PENDING.set(self.proposer.own_open_count)
        metrics.WATCHERS.set(hub.watchers)
        metrics.WATCH_STREAMS.set(hub.stream_count)
        metrics.SLOW_WATCHERS.set(hub.slow)
        metrics.PENDING_EVENTS.set(hub.pending)
        metrics.EVENTS.add(hub.events_sent - self.events_published)
        self.events_published = hub.events_sent
        metrics.GRPC_CONNECTIONS.set(self.http2.connections)
        metrics.CONNECTIONS_LIMIT_BYTES.set(self.accounts.budget.connections)
