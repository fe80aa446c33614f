"""One side of the wide comparison: etcd or kvnode, running and filled, and its CPU time."""

import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from itertools import islice
from pathlib import Path
from ssl import SSLContext
from typing import Any

from bench.harness.rows import Options
from bench.harness.servers import TIMEOUT_SECONDS, unstarted, urls_of
from kvnode import Client, put
from kvnode.client.credentials import Credentials
from tests.support.servers.authority import Authority
from tests.support.servers.cluster import Cluster
from tests.support.servers.curve_keys import CurveKeys
from tests.support.servers.process import TICKS_PER_SECOND

USER, PASSWORD = "root", "a password"
TXN_PUTS_MAX = 128
QUIET_SECONDS = 0.01
QUIET_LOAD = 0.2
"""A store is quiet if it uses less than this share of a core for QUIET_SECONDS."""
SETTLE_SECONDS_MAX = 2.0
_context = cache(Credentials.context)


class Store:
    """A started cluster. A *secure* one has three members with mutual TLS, CURVE and a login."""

    def __init__(self, cluster: Cluster, tls: Credentials, curve: Credentials) -> None:
        self.cluster = cluster
        self.is_etcd = cluster.nodes[0].name == "etcd"
        self.is_secure = tls.imply_tls
        self.tls = tls
        self.curve = curve
        self.token = ""
        """Empty while authentication is off."""
        leader = cluster.leader()
        self.nodes = sorted(cluster.nodes, key=lambda node: node is not leader)
        self.urls = urls_of(self.nodes)
        """The client URLs. The first is the leader's."""

    def client(self) -> Client:
        """Returns a client for what is not measured."""
        login: dict[str, Any] = {"user": USER, "password": PASSWORD} if self.token else {}
        return Client(self.urls[0], credentials=self.tls, timeout=TIMEOUT_SECONDS, **login)

    def tls_context(self, protocol: str) -> SSLContext | None:
        return _context(self.tls, protocol) if self.is_secure else None

    def fill(self, pairs: Iterable[tuple[bytes, bytes]]) -> None:
        rest = iter(pairs)
        with self.client() as client:
            while batch := list(islice(rest, TXN_PUTS_MAX)):
                client.txn(then=[put(key, value) for key, value in batch])

    def set_auth(self, enabled: bool) -> None:
        if enabled == bool(self.token):
            return
        with self.client() as client:
            if enabled:
                client.auth_enable()
                self.token = client.authenticate(USER, PASSWORD).token
            else:
                client.auth_disable()
                self.token = ""

    def pids(self) -> list[int]:
        return [pid for node in self.nodes for pid in node.pids()]

    def settled_cpu_seconds(self) -> float:
        """Waits for the store's background work to end. Returns all its CPU time until then."""
        pids, until = self.pids(), time.monotonic() + SETTLE_SECONDS_MAX
        used = cpu_seconds(pids)
        while True:
            time.sleep(QUIET_SECONDS)
            before, used = used, cpu_seconds(pids)
            if used - before < QUIET_LOAD * QUIET_SECONDS or time.monotonic() > until:
                return used


def cpu_seconds(pids: Iterable[int]) -> float:
    """Returns the CPU time of processes, with that of their ended threads and children."""
    total = 0.0
    for pid in pids:
        with suppress(OSError):  # it has ended, so its parent has its time
            stat = Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].split()
            # This is clock_getcpuclockid(3), which Python lacks. /proc counts only whole ticks.
            total += time.clock_gettime(~pid << 3 | 2)
            total += (int(stat[13]) + int(stat[14])) / TICKS_PER_SECOND
    return total


@contextmanager
def started(options: Options, name: str, is_secure: bool) -> Iterator[Store]:
    """Starts an empty "baseline" or "kvnode". It has a root user, and authentication is off."""
    with unstarted(options, name, 3 if is_secure else 1) as cluster:
        tls = curve = Credentials()
        if is_secure:
            authority = Authority(cluster.folder)
            cluster.use_mutual_tls(authority)
            # The JSON API refuses a certificate that names a user.
            own = authority.issue("nameless", cn="", hosts=["localhost"])
            tls = Credentials(str(authority.root.cert), str(own.cert), str(own.key))
        if is_secure and name == "kvnode":
            keys = CurveKeys(cluster.folder)
            curve = keys.credentials
            for node in cluster.nodes:
                node.argv += keys.flags
        cluster.start()
        store = Store(cluster, tls, curve)
        with store.client() as client:
            client.user_add(USER, PASSWORD)
            client.role_add("root")
            client.user_grant_role(USER, "root")
        yield store
