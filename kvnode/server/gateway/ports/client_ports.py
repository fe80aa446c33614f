"""Connects the clients of all protocols to a gateway's request paths.

The simulator has clients of its own, and creates nothing in this module.
"""

from collections.abc import Callable
from functools import partial
from math import ceil

from kvnode._core.shared import meters
from kvnode.server.gateway.context.turns import TurnScheduler
from kvnode.server.gateway.http.site import HttpSite
from kvnode.server.gateway.member.local_member import LocalMember
from kvnode.server.gateway.member.paths import RequestPaths, batch_bytes_max
from kvnode.server.gateway.member.readiness import Readiness
from kvnode.server.gateway.memory.monitor import MemoryMonitor, ProcessMemory
from kvnode.server.gateway.memory.stalls import SWEEP_SECONDS, StalledClients
from kvnode.server.gateway.native.admin import NativeAdmin
from kvnode.server.gateway.native.curve_auth import CurveAuthenticator
from kvnode.server.gateway.native.native_connections import NativeConnections
from kvnode.server.gateway.native.port import NativePort
from kvnode.server.gateway.ports.balancer import ConnectionBalancer
from kvnode.server.gateway.ports.grpc_services import GrpcServices
from kvnode.server.gateway.ports.http_ports import HttpPorts
from kvnode.server.gateway.ports.listener import ClientListener
from kvnode.server.gateway.responses.slow_log import FLUSH_SECONDS, SlowLog, StageSampler
from kvnode.server.gateway.watches.watch_service import WatchService
from kvnode.server.process import ProcessContext


class ClientPorts:
    """`pump` does the work of a turn, without reading the native socket. `restart(reason)` ends
    the process, and the supervisor starts a new one."""

    def __init__(
        self,
        context: ProcessContext,
        turns: TurnScheduler,
        paths: RequestPaths,
        member: LocalMember,
        watches: WatchService,
        readiness: Readiness,
        pump: Callable[[], None],
        restart: Callable[[str], None],
    ) -> None:
        self.context = context
        self.turns = turns
        self.paths = paths
        self.member = member
        config = context.config

        slow_us = ceil(config.warning_unary_request_duration * 1e6)
        self.stages = StageSampler(turns.loop, member.counters, slow_us, paths.has_open_requests)
        self.slow_log = SlowLog(
            slow_us, paths.writers.slow, paths.http2, self.stages, member.users.name_of
        )
        services = GrpcServices(
            config, paths.http2, paths.grpc_writer, paths.dispatcher, turns, member.cluster, member
        )
        paths.availability.when_updated(services.health.set_serving)
        turns.when_draining(paths.leases.calls.finish_streams, watches.drain)
        turns.drain_while(paths.has_open_requests)
        self.native = self._create_native_port(pump, restart)
        for source in (paths.writers.slow, paths.http2, self.native.conns):
            source.reports.start(member.request_log, member.request_log.wants_all)
        self.listener = self._create_listener()
        turns.when_serving(services.start)
        site = HttpSite(
            context,
            turns,
            member,
            readiness,
            paths.proposer,
            watches.hub,
            paths.http2,
            self.listener.certificates,
        )
        self.http = HttpPorts(context, turns, site, self.listener)

    def _create_native_port(
        self, pump: Callable[[], None], restart: Callable[[str], None]
    ) -> NativePort:
        config = self.context.config
        curve = None
        if config.zmq_key_file:
            curve = CurveAuthenticator(config.zmq_key_file, config.zmq_allowed_keys_file)
        return NativePort(
            self.context.layout.native_socket(self.context.number),
            self.turns,
            self.paths,
            pump=pump,
            restart=restart,
            max_request_bytes=config.max_request_bytes,
            curve=curve,
            leader=self.member.cluster.leader,
            create_admin=self._create_native_admin,
        )

    def _create_native_admin(self, conns: NativeConnections) -> NativeAdmin:
        return NativeAdmin(
            conns=conns,
            member=self.member,
            leases=self.paths.leases.calls,
            admission=self.paths.admission,
            accounts=self.paths.accounts,
            batch_bytes_max=batch_bytes_max(self.context.config),
            slow_log=self.slow_log,
        )

    def _create_listener(self) -> ClientListener:
        certificates = None
        if self.context.config.client_tls.used:
            from kvnode.net.tls.certificates import Certificates, wait_for  # this loads OpenSSL

            certificates = wait_for(Certificates, self.context.config.client_tls)
        regions = [
            meters.Region(self.context.layout.counters, meters.GATEWAY + number)
            for number in range(self.context.config.gateways)
        ]
        balancer = ConnectionBalancer(
            self.member.counters,
            regions,
            self.context.number,
            self.paths.accounts.budget.connections,
        )
        listener = ClientListener(
            self.turns.loop,
            self.paths.http2,
            balancer,
            certificates=certificates,
            native=self.native.connector,
        )
        self.turns.while_serving(partial(listener.listen_all, self.context.client_listeners))
        self.turns.when_serving(partial(listener.listen_native, self.context.listeners))
        self.turns.when_serving(listener.tick)
        self.turns.when_draining(listener.drain)
        return listener

    def run(self) -> None:
        """Start the timers and the metrics port. Clients are read once the gateway is serving."""
        monitor = MemoryMonitor(
            self.paths.accounts,
            request_turn=self.turns.soon,
            memory=ProcessMemory(spare=self.paths.accounts.budget.slack),
        )
        monitor.run(self.turns.loop)
        self.turns.every(SWEEP_SECONDS, StalledClients(self.paths.accounts).sweep)
        self.turns.every(FLUSH_SECONDS, self._flush_logs)
        if self.listener.certificates is not None:
            self.turns.start_task(partial(self.listener.watch_files, self.listener.certificates))
        self.turns.start_task(self.http.serve_metrics)

    def _flush_logs(self) -> None:
        self.slow_log.flush()
        self.member.request_log.flush()

    def stop(self) -> None:
        """Detach from the loop, after the last turn."""
        self._flush_logs()
        self.native.stop()

    def check(self) -> None:
        """Assert the invariants of the queues that only real clients fill. For tests."""
        self.native.conns.check()
        self.native.admin.check()
        self.member.users.passwords.check()
        self.member.exports.check()
        self.slow_log.check()
