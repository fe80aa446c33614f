"""The supervisor: starts consensus, the applier and the gateways, and restarts any that die.

It is the node's first process, and the only one that an operator or an init system signals. It
holds the data directory's lock and identity, and creates the run directory and the shared counters.
It never handles requests or user data. When the applier asks, it also starts a copier. It starts
the relay if the node has a peer certificate, or else at the first connection to a member with TLS.

The children start concurrently: the applier and consensus open their files independently, and the
gateways wait for both. The supervisor then prints the banner, and waits for signals and exits. On
SIGTERM the gateways finish their requests, then consensus and the applier close their files
cleanly, all within STOP_SECONDS.

Invariants:
  1. No child outlives the supervisor (PR_SET_PDEATHSIG in each child).
  2. A child that dies is restarted at once. The node stops instead if a child exits with
     EXIT_FATAL, if consensus or the applier has failed RESTARTS_MAX times within RESTARTS_SECONDS,
     or if the applier has crashed in the database FAULTS_MAX times and can't be quarantined. The
     node also stops when its member is removed. The exit status is then 0, as in etcd, so that a
     service manager does not restart it.
  3. The memtables outlive each child, because the supervisor holds their registry.
  4. Crashes of a gateway or the relay never stop or quarantine the member, because a stranger may
     be their cause. One that keeps crashing is restarted after a pause that doubles each time.
  5. A copier is never restarted, and its death only fails its copy.
  6. A child is restarted only after it has exited. net/process_sockets relies on this.
  7. A child that hangs is reported, and never killed (server/heartbeats). But if it hangs
     before the node is ready, the node stops (server/supervisor/start_monitor).
"""

from __future__ import annotations

import contextlib
import logging
import os
import select
import shutil
import signal
import socket
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from importlib import import_module
from math import inf

import setproctitle

from kvnode._core.shared import meters, metrics
from kvnode._core.shared.counters import APPLIED, QUARANTINE, SharedCounters
from kvnode._core.state.fsck import CRASH_SIGNALS
from kvnode.base import failpoint, typed_modules
from kvnode.base.backoff import Backoff
from kvnode.base.connections.curve_keys import read_keys
from kvnode.base.connections.ports import has_tls, parse_url
from kvnode.base.errors import REPLACE_MEMBER, CallerError, ConfigError, DiskError
from kvnode.base.limits import STALLED_SECONDS
from kvnode.base.system import open_files
from kvnode.base.system.clock import random_fraction
from kvnode.base.system.system_calls import memfd_create
from kvnode.config.loader import without_secrets
from kvnode.config.node_config import Config
from kvnode.net.listening_sockets import open_sockets, real_url, remedy
from kvnode.net.peers.peer_endpoints import open_requests
from kvnode.net.peers.peer_frames import incarnation_after
from kvnode.net.router import check_libzmq
from kvnode.server import copier
from kvnode.server.bootstrap.damage import has_other_voters, repair_small_files
from kvnode.server.bootstrap.data_directory import (
    lock_log,
    open_data_dir,
    private_folder,
    refuse_etcd_dir,
)
from kvnode.server.bootstrap.identity import RemovedError, open_identity
from kvnode.server.heartbeats import Heartbeats
from kvnode.server.process import (
    EXIT_AGAIN,
    EXIT_FATAL,
    EXIT_NO_SPACE,
    EXIT_REMOVED,
    Layout,
    Start,
    run_folder,
    set_up_log,
    set_up_process,
    short_path,
)
from kvnode.server.supervisor.banner import announce
from kvnode.server.supervisor.forked import Process
from kvnode.server.supervisor.service_manager import ServiceManager
from kvnode.server.supervisor.start_monitor import StartWatch, watching_own_start
from kvnode.storage.disk.reserve_file import START_BYTES, ReserveFile
from kvnode.storage.layout import refuse_other_format
from kvnode.storage.quarantine import write_quarantine
from kvnode.storage.reader_tables import create_files, names_of

log = logging.getLogger("supervisor")

STOP_SECONDS = 5.0
RESTARTS_MAX = 6
RESTARTS_SECONDS = 10.0
FAULTS_MAX = 3
FAULTS_FORGOTTEN_SECONDS = 7 * 24 * 3600.0
BACKOFF = Backoff(0.05, 5.0)
EXPOSED = ("gateway", "relay")
"""The roles that strangers can reach (invariant 4)."""
NO_FAILURES = (-signal.SIGKILL, EXIT_NO_SPACE, EXIT_AGAIN)
"""SIGKILL comes from an operator or the OOM killer, and a full disk may have space again later."""


@dataclass
class Child:
    """One process of the node."""

    role: str
    number: int = 0
    process: Process | None = None
    status_fd: int = -1
    ready: bool = False
    deaths: list[float] = field(default_factory=list)
    """When the process has failed within the last RESTARTS_SECONDS."""
    faults: int = 0
    """The applier's recent deaths by CRASH_SIGNALS, which suggest a damaged database."""
    last_fault_at: float = 0.0
    start_at: float = 0.0
    """When the process was started, or will be if there is none."""
    crashes: int = 0
    """The crashes since the process last ran for long."""

    def back_off(self, now: float) -> float:
        """Returns the seconds to wait after a crash: none if the process had run for long."""
        if now - self.start_at >= RESTARTS_SECONDS:
            self.crashes = 0
        pause = BACKOFF.pause(self.crashes - 1, random_fraction()) if self.crashes else 0.0
        self.crashes += 1
        return pause

    def count_fault(self, now: float, scrub_period: float) -> None:
        """Adds to `faults`. After a long time without a fault, the count starts again.

        A damaged page would have crashed the scrubber in that time, so the earlier faults had
        another cause.
        """
        if now - self.last_fault_at > max(FAULTS_FORGOTTEN_SECONDS, 2 * scrub_period):
            self.faults = 0
        self.faults += 1
        self.last_fault_at = now

    @property
    def title(self) -> str:
        return f"{self.role}-{self.number}" if self.role == "gateway" else self.role


def open_native_listeners(config: Config) -> dict[str, list[socket.socket]]:
    """Opens one listening socket for each URL of the native protocol.

    If the default port is busy, this logs an error and the node runs without the native protocol.
    """
    opened = {}
    for url in config.listen_zmq_urls:
        address = parse_url(url, ("tcp",))
        try:
            family, *_, place = socket.getaddrinfo(
                address.host, address.port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
            )[0]
            sock = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.bind(place)
            sock.listen(1024)
            # All gateways wake up for a connection. Those that don't get it must not wait in
            # `accept`, because that thread of libzmq also carries their links to other processes.
            sock.setblocking(False)
            opened[real_url(url, address, sock)] = [sock]
        except OSError as error:
            text = f"can't listen on {url}: {error.strerror or error}"
            if config.listen_zmq_explicit:
                raise ConfigError(f"{text}; {remedy(error, 'listen-zmq-urls')}") from None
            log.error(f"{text}: THE NATIVE PROTOCOL IS NOT SERVED; set --listen-zmq-urls")
    return opened


def _descriptors(listeners: dict[str, list[socket.socket]]) -> dict[str, list[int]]:
    return {url: [sock.fileno() for sock in socks] for url, socks in listeners.items()}


def check_certificates(config: Config) -> None:
    """Creates self-signed certificates, and reports unusable ones before any child starts."""
    clients, members = config.client_tls, config.peer_tls
    if clients.used or members.cert_file:
        from kvnode.net.tls import certificates  # Loads OpenSSL.

        if clients.used:
            certificates.check(certificates.Certificates, clients)
        if members.cert_file:  # It is also used for outgoing connections.
            certificates.check(certificates.PeerCertificates, members)
        if members.used and members.requires_certificates:
            certificates.check_separation(clients, members)
    for options in (clients, members):
        if not options.used and (options.cert_file or options.requires_certificates):
            log.warning(
                f"{' '.join(options.urls)}: none of these URLs begins with https://, so "
                "certificates are neither presented nor requested there"
            )


class Supervisor:
    """Starts, watches and stops the children."""

    def __init__(self, config: Config, manager: ServiceManager) -> None:
        copier.check_formats()
        self.data = os.path.abspath(config.data_dir)
        refuse_etcd_dir(self.data)
        if config.wal_dir:
            refuse_etcd_dir(config.wal_dir, "wal-dir")
        self.lock_fd = open_data_dir(self.data)
        member = os.path.join(self.data, "member")
        private_folder(member)
        self.reserve = ReserveFile(member)
        self.reserve.give_up(START_BYTES)
        self.run_folder = run_folder(self.data)
        private_folder(self.run_folder)
        for leftover in list(os.scandir(self.run_folder)):
            os.unlink(leftover)
        counters = memfd_create("kvnode-counters")
        self.tables = create_files()
        run = short_path(os.open(self.run_folder, os.O_PATH))
        self.layout = Layout(self.data, run, counters, tuple(names_of(self.tables)))
        private_folder(self.layout.state)
        # Before the identity and the log change, so that the other version can still start.
        refuse_other_format(self.layout.state)
        repair_small_files(self.layout)
        check_certificates(config)
        if config.auto_join:
            from kvnode.server.bootstrap.auto_join import open_member  # Loads OpenSSL.

            self.identity = open_member(config, self.layout)
        else:
            self.identity = open_identity(config, self.layout)
        self.log_lock_fd = lock_log(self.layout)
        self.counters = SharedCounters(self.layout.counters, create=True)
        meters.create(self.layout.counters, config.gateways)
        meters.attach(self.layout.counters, meters.SUPERVISOR)
        if config.auth_token != "simple":
            from kvnode.server.gateway.auth.jwt_tokens import JwtKeys, parse_options

            JwtKeys(parse_options(config.auth_token))
        for path in filter(None, (config.zmq_key_file, config.zmq_allowed_keys_file)):
            read_keys(path)  # Report unusable keys before any child starts.
        # The supervisor owns the listening sockets. So a gateway's restart refuses no connection,
        # all gateways accept from one queue, and a busy port is reported here.
        self.listeners = {
            "client": open_sockets(config.listen_client_urls, "listen-client-urls"),
            "http": open_sockets(config.listen_client_http_urls, "listen-client-http-urls"),
            "metrics": open_sockets(config.listen_metrics_urls, "listen-metrics-urls"),
            "native": open_native_listeners(config),
        }
        peers = open_sockets(tuple(filter(has_tls, config.listen_peer_urls)), "listen-peer-urls")
        self.relay_requests = open_requests(self.layout.run)
        self.relay_sockets = [self.relay_requests, *(s for socks in peers.values() for s in socks)]
        urls = tuple(self.listeners["client"])  # Port 0 is now a real port.
        if config.advertise_client_urls == config.listen_client_urls:
            config = replace(config, advertise_client_urls=urls)
        self.config = replace(config, listen_client_urls=urls)
        self.children = [Child("applier"), Child("consensus")]
        self.children += [Child("gateway", n) for n in range(config.gateways)]
        self.copiers: list[Process] = []
        self.copy_requests = copier.listen(self.layout.copier_socket)
        self.poll = select.epoll()
        self.wake = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        self.stopping = False
        self.announced = self.has_users = False
        self.exit_status = 0
        self.started = time.monotonic()
        self.manager = manager
        self.start_watch = StartWatch(manager.interval)
        titles = ["supervisor", *(child.title for child in self.children), "relay"]
        self.heartbeats = Heartbeats(titles, manager.interval)
        self.check_at = 0.0

    def _sockets(self) -> list[socket.socket]:
        return [s for urls in self.listeners.values() for socks in urls.values() for s in socks]

    # --- children -------------------------------------------------------------------------------

    def start(self, child: Child) -> None:
        """Starts one child, and polls for its readiness and its exit."""
        read_fd, write_fd = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        start = Start(
            config=self.config,
            layout=self.layout,
            member=self.identity.member,
            cluster=self.identity.cluster,
            founders=self.identity.founders,
            joined=self.identity.joined,
            incarnation=incarnation_after(self.identity.starts),
            number=child.number,
            status_fd=write_fd,
            listeners={url: sock.fileno() for url, (sock,) in self.listeners["native"].items()},
            client_listeners=_descriptors(self.listeners["client"]),
            http_listeners=_descriptors(self.listeners["http"]),
            metrics_listeners=_descriptors(self.listeners["metrics"]),
            command=without_secrets(sys.argv),
            heartbeats=self.heartbeats,
            relay_fds=tuple(sock.fileno() for sock in self.relay_sockets),
            starts=self.identity.starts,
        )
        main = import_module(f"kvnode.server.{child.role}.{child.role}").main
        child.process = Process(partial(main, start), partial(self._release, child.role, read_fd))
        os.close(write_fd)
        child.status_fd = read_fd
        self.poll.register(child.process.pidfd, select.EPOLLIN)
        self.poll.register(read_fd, select.EPOLLIN)

    def _release(self, role: str, *others: int) -> None:
        """Runs in a new child, and closes the descriptors of the supervisor and other children."""
        self.poll.close()
        self.copy_requests.close()
        for fd in (self.lock_fd, self.log_lock_fd, *others, *self.wake):
            os.close(fd)
        for process in self.copiers:
            os.close(process.pidfd)
        for other in self.children:
            if other.process is not None:
                os.close(other.process.pidfd)
            if other.status_fd >= 0:
                os.close(other.status_fd)
        if role != "gateway":
            for sock in self._sockets():
                sock.close()
        if role != "relay":
            for sock in self.relay_sockets:
                sock.close()

    def add_relay(self) -> None:
        """Adds the relay to the children, without starting it."""
        self.poll.unregister(self.relay_requests)
        self.children.append(Child("relay"))

    def _close_status(self, child: Child) -> None:
        if child.status_fd >= 0:
            self.poll.unregister(child.status_fd)
            os.close(child.status_fd)
        child.status_fd = -1

    def on_status(self, child: Child) -> None:
        """Handles data on a child's status pipe, or the pipe's end."""
        data = os.read(child.status_fd, 64)
        if b"ready" in data:
            child.ready = True
            self.heartbeats.expect(child.title)
            if b"users" in data:
                self.has_users = True
            if child.role == "consensus" and self.config.force_new_cluster:
                # Repeating it after a restart would remove the members that have joined since.
                self.config = replace(self.config, force_new_cluster=False)
        if b"no leader" in data and not self.announced:
            self.manager.report_started("waiting for a quorum")
        if not data:
            self._close_status(child)

    def check_progress(self) -> float:
        """Looks at the heartbeats if that is due. Returns the seconds until it is due again."""
        now, heartbeats = time.monotonic(), self.heartbeats
        if now >= self.check_at:
            self.check_at = now + heartbeats.interval
            heartbeats.beat("supervisor")
            for child in self.children:
                if child.role == "applier" and child.process is not None:
                    heartbeats.watch_applier(child.process.pid)
            heartbeats.report()
            on_time = max(heartbeats.silences().values()) < 2 * heartbeats.interval
            if not self.announced:
                self.check_start()
            if on_time or not self.announced:
                self.manager.report_alive()
        return self.check_at - now

    def check_start(self) -> None:
        """Stops the node if one of its children has made no progress for long."""
        watch = self.start_watch
        silences = self.heartbeats.silences()
        applier = self.children[0]
        for child in self.children:
            if child.ready:
                progressed = silences.get(child.title, 0) < STALLED_SECONDS
            elif child.process is None or (child.role == "consensus" and not applier.ready):
                progressed = True  # It waits for its restart, or for the applier.
            else:
                progressed = watch.has_run(child.title, child.process.pid)
            if watch.gives_up(child.title, progressed):
                self.exit_status = 1
                self.stopping = True

    def on_death(self, child: Child) -> None:
        """Restarts a child that has exited, or stops the node."""
        assert child.process is not None
        # Closing the pidfd would not remove it from epoll while a new child still has a copy.
        self.poll.unregister(child.process.pidfd)
        status = child.process.wait()
        assert status is not None
        self._close_status(child)
        child.process = None
        child.ready = False
        if status == EXIT_REMOVED:
            # systemd treats an exit before READY=1 as a failure and would restart the node.
            self.manager.notify("READY=1")
            self.stopping = True
        if self.stopping:
            return
        fields = {"process": child.title, "status": status}
        if why := self._reason_to_stop(child, status):
            log.critical(f"the node stops: {why}", extra={"fields": fields})
            self.exit_status = 1
            self.stopping = True
            return
        now = time.monotonic()
        waits = status == EXIT_NO_SPACE or (child.role in EXPOSED and status not in NO_FAILURES)
        pause = child.back_off(now) if waits else 0
        child.start_at = now + pause
        if child.role in EXPOSED or status == EXIT_NO_SPACE:
            self.heartbeats.excuse(child.title)  # restarting the whole node would not help
            self.start_watch.excuse(child.title)
        if status == -signal.SIGKILL and self.config.memory_limit_bytes:
            fields["hint"] = "the node may be at its memory limit: see docs/guides/size-a-node.md"
        log.warning(
            "a process died, starting it again",
            extra={"fields": fields | {"pause-seconds": round(pause, 3)}},
        )
        metrics.RESTARTS.add()
        failpoint.hit("death")

    def restart_due(self) -> float:
        """Restarts the children whose pause is over. Returns the seconds until the next is due."""
        now = time.monotonic()
        for child in self.children:
            if child.process is None and child.start_at <= now:
                self.start(child)
                failpoint.hit("restarted")
        return min((c.start_at - now for c in self.children if c.process is None), default=inf)

    def _reason_to_stop(self, child: Child, status: int) -> str:
        """Returns why restarting the child can't help, or "" if it can."""
        if status == EXIT_FATAL:
            return "a process reported that it can't run, see the line above"
        if status in NO_FAILURES or child.role in EXPOSED:
            return ""
        now = time.monotonic()
        child.deaths = [t for t in child.deaths if now - t < RESTARTS_SECONDS] + [now]
        if -status in CRASH_SIGNALS and child.role == "applier":
            child.count_fault(now, self.config.scrub_period)
            if child.faults >= FAULTS_MAX and self._quarantine(child):
                return ""
            if child.faults >= FAULTS_MAX:
                return (
                    "reading the database crashed repeatedly: its file is damaged. Check it with "
                    f"`kvnode verify`, then {REPLACE_MEMBER}"
                )
        if len(child.deaths) >= RESTARTS_MAX:
            return (
                "a process keeps exiting, see the lines above. If `kvnode verify` finds "
                f"damage, {REPLACE_MEMBER}"
            )
        return ""

    def _quarantine(self, child: Child) -> bool:
        """Quarantines a database that crashes its readers. Returns False if no other member could
        replace it, or if it is already quarantined."""
        others = has_other_voters(self.layout, self.counters, self.identity.member)
        if not others or self.counters.get(QUARANTINE):
            return False
        why = f"reading the database crashed {child.title} repeatedly"
        log.error(f"this member goes into quarantine: {why}")
        self.counters.set(QUARANTINE, 1)
        try:
            write_quarantine(self.layout.state, self.counters.get(APPLIED), why)
        except (DiskError, OSError) as error:
            # The next applier sees the counter without a quarantine file, and writes it.
            log.error(f"can't write the quarantine file: {error}")
        for other in self.children:
            other.faults = 0
            other.deaths.clear()
        return True

    # --- copiers --------------------------------------------------------------------------------

    def start_copier(self) -> None:
        """Hands the applier's next connection to a new copier."""

        def main() -> None:
            set_up_process("copier", self.config, self.layout)
            copier.serve(link)

        try:
            link, _ = self.copy_requests.accept()
            with link:
                process = Process(main, partial(self._release, "copier"))
        except OSError as error:
            log.error(f"can't start a process to copy the database: {error}")
            return
        self.copiers.append(process)
        self.poll.register(process.pidfd, select.EPOLLIN)

    def on_copier_exit(self, process: Process) -> None:
        """Reaps a copier. The applier learns the outcome from its connection."""
        self.poll.unregister(process.pidfd)
        self.copiers.remove(process)
        if status := process.wait():
            log.error(
                "a copier died. If that recurs, check the database with `kvnode verify`",
                extra={"fields": {"process": "copier", "status": status}},
            )

    # --- running and stopping -------------------------------------------------------------------

    def run(self) -> int:
        """Runs the node until it stops, and returns the exit status."""
        wake_read, wake_write = self.wake
        signal.set_wakeup_fd(wake_write, warn_on_full_buffer=False)
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, lambda *_: None)
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
        self.poll.register(wake_read, select.EPOLLIN)
        self.poll.register(self.copy_requests, select.EPOLLIN)
        self.poll.register(self.relay_requests, select.EPOLLIN)
        if self.config.peer_tls.cert_file:
            self.add_relay()
        for child in self.children:
            self.start(child)
            failpoint.hit("started")
        while not self.stopping:
            self.reserve.grow()
            seconds = min(self.restart_due(), self.check_progress())
            # Take one event per turn, because a restarted child reuses descriptor numbers.
            if not (events := self.poll.poll(seconds, maxevents=1)):
                continue
            ((fd, _),) = events
            if fd == wake_read:  # SIGTERM or SIGINT has arrived
                self.stopping = True
            for child in self.children:
                if fd == child.status_fd:
                    self.on_status(child)
                elif child.process is not None and fd == child.process.pidfd:
                    self.on_death(child)
            for process in [p for p in self.copiers if p.pidfd == fd]:
                self.on_copier_exit(process)
            if fd == self.copy_requests.fileno():
                self.start_copier()
            if fd == self.relay_requests.fileno():
                self.add_relay()
            if not self.announced and all(c.ready for c in self.children):
                self.announced = True
                took = time.monotonic() - self.started
                announce(
                    self.config,
                    self.identity.member,
                    self.identity.cluster,
                    self.data,
                    list(self.listeners["native"]),
                    took,
                    self.has_users,
                )
                self.manager.report_started("serving")
        self.stop()
        return self.exit_status

    def stop(self) -> None:
        """Stops the gateways first, so that they can finish their requests, and then the others."""
        self.manager.notify("STOPPING=1")
        deadline = time.monotonic() + STOP_SECONDS - 0.5
        self._stop("gateway", deadline - 2.5)
        self._stop("consensus", deadline - 1.5)
        self._stop("applier", deadline)
        relays = [c.process for c in self.children if c.role == "relay" and c.process]
        for process in (*relays, *self.copiers):
            process.send(signal.SIGKILL)
            process.wait()
        for sock in (*self._sockets(), *self.relay_sockets):
            if sock.family == socket.AF_UNIX:
                with contextlib.suppress(OSError):
                    os.unlink(sock.getsockname())
        shutil.rmtree(self.run_folder, ignore_errors=True)
        log.info("stopped")

    def _stop(self, role: str, deadline: float) -> None:
        running = {c.title: c.process for c in self.children if c.role == role and c.process}
        for process in running.values():
            process.send(signal.SIGTERM)
        for title, process in running.items():
            if process.wait(max(0.1, deadline - time.monotonic())) is None:
                log.warning("a process did not stop in time", extra={"fields": {"process": title}})
                process.send(signal.SIGKILL)
                process.wait()


def _set_title(config: Config) -> None:
    """Sets the title that `ps` shows. When kvnode runs as `etcd`, the title keeps that name and the
    flags, because scripts and audits look for them."""
    program = os.path.basename(sys.argv[0])
    if program == "etcd":
        setproctitle.setproctitle(" ".join([program, *without_secrets(sys.argv[1:])]))
        setproctitle.setthreadtitle(program)
    else:
        data = os.path.abspath(config.data_dir)
        setproctitle.setproctitle(f"kvnode: supervisor [{config.name}] {data}")


def run(config: Config, warnings: Sequence[str] = ()) -> int:
    """Runs a node in the foreground; returns the exit status. Blocking: until it is stopped.

    warnings: messages from loading the configuration, which are logged.
    """
    if not __debug__:
        print("kvnode: assertions protect your data: do not run python with -O", file=sys.stderr)
        return 2
    if problem := typed_modules.build_problem():
        print(f"kvnode: {problem}", file=sys.stderr)
        return 2
    try:
        set_up_log(config)
    except OSError as error:
        print(f"kvnode: --log-outputs {error.filename}: {error.strerror}", file=sys.stderr)
        return 2
    for text in warnings:
        log.warning(text)
    failpoint.arm("supervisor")
    _set_title(config)
    open_files.raise_limit()
    manager = ServiceManager(os.environ)
    try:
        check_libzmq()
        with watching_own_start(manager, config.auto_join or bool(config.discovery_endpoints)):
            node = Supervisor(config, manager)
    except RemovedError as error:  # Invariant 2 applies, as in `on_death`.
        log.error(str(error))
        manager.notify("READY=1")
        return 0
    except (CallerError, DiskError, OSError) as error:
        log.critical(str(error))
        return 2
    return node.run()
