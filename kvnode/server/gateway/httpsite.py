"""HTTP/1.1 inside a gateway: the site that its pages ask, and listeners of its own.

Role: implements `api.site.Site` over the gateway, gives the client door its `http1`, and serves
`--listen-client-http-urls`, which take HTTP from the client door, and `--listen-metrics-urls`.
Caller: server/gateway/gateway.

Invariants:
  1. Nothing of the HTTP stack is imported before the gateway serves.
  2. A scrape asks no other process: it reads their regions (`_core/shared/meters`), the shared
  words and
     this gateway's map. Several gateways tell each other their counters of RPCs through files of
     the run folder, at most TELL_SECONDS old.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
from collections.abc import Callable, Mapping
from typing import Any

from kvnode._core.gateway.accounts import Accounts, Held
from kvnode._core.gateway.proposer import Proposer
from kvnode._core.http2.h2 import Http2
from kvnode._core.http2.webcalls import WebCalls
from kvnode._core.shared import meters
from kvnode._core.shared.counters import LEASES_EXPIRED, LEASES_RENEWED, SharedCounters
from kvnode._core.storage.storetxn import TREE_KEYS
from kvnode._core.watch.watchhub import WatchHub
from kvnode.api.httpwire import HttpDoor
from kvnode.api.node import Facts
from kvnode.api.site import Caller
from kvnode.base.errors import ConfigError
from kvnode.base.ports import has_tls
from kvnode.base.processes import read_use
from kvnode.server.gateway.listener import ClientListener
from kvnode.server.gateway.mapview import MapView
from kvnode.server.gateway.member import Member
from kvnode.server.gateway.ownrequests import OwnRequests
from kvnode.server.gateway.turns import Turns
from kvnode.server.gateway.users import Users
from kvnode.server.process import Start

TELL_SECONDS = 5.0


class HttpSite:
    """The `Site` of one gateway."""

    def __init__(
        self, start: Start, http2: Http2, turns: Turns, member: Member, requests: OwnRequests,
        proposer: Proposer, view: MapView, words: SharedCounters, hub: WatchHub,
        clients: ClientListener, accounts: Accounts, users: Users, caller: Caller,
    ) -> None:
        """clients: gets HTTP/1.1 from here, unless that has URLs of its own."""
        self.start = start
        self.config = start.config
        self.member_id = start.member
        self.cluster_id = start.cluster
        self.command = start.command
        """How the node was started."""
        self.http2 = http2
        self.turns = turns
        self.member = member
        self.requests = requests
        self.proposer = proposer
        self.view = view
        self.words = words
        self.hub = hub
        self.accounts = accounts
        self.users = users
        self.open_local = caller.open_local
        self.door = HttpDoor(turns.loop, self)
        self.metrics_door = HttpDoor(turns.loop, self, metrics_only=True)
        self.clients = clients.door
        self.regions: list[meters.Region] = []
        if not self.config.listen_client_http_urls:
            clients.door.http1 = self.door
            WebCalls(http2, self.door.answer)
        turns.on_serving.append(self.serve)
        turns.on_drain.append(self.drain)
        turns.busy.append(lambda: self.door.busy or self.metrics_door.busy)

    # --- Site -----------------------------------------------------------------------------------

    def auth_enabled(self) -> bool:
        """Whether requests are checked for who makes them."""
        return self.users.state()[0]

    def facts(self) -> Facts:
        """What Status tells."""
        return self.member.facts()

    def read(self, body: bytes, done: Callable[[int, bytes], None]) -> None:
        """A read of the gateway's own."""
        self.requests.read(body, done)

    def holding(self, size: int) -> Held:
        """Counts an answer while it is written."""
        return Held(self.accounts, size)

    def count_probe(self, kind: str, name: str, good: bool) -> None:
        """Counts a health check."""
        from kvnode.api.metrics import count_probe

        count_probe(kind, name, good)

    def exposition(self) -> Callable[[], bytes]:
        """What makes the body of /metrics from what is read here; it may run in a thread."""
        from kvnode.api.metrics import Readings, render

        meters.add(meters.SLOT["scrapes"])
        self.publish()
        facts = self.facts()
        keys = 0
        if self.view.store is not None and not facts.quarantine:
            with self.view.begin_read() as txn:
                keys = txn.entries(TREE_KEYS)
        supervisor, applier, consensus, *gateways = self._regions()
        pids = [os.getppid(), *(region.process_id for region in self._regions()[1:])]
        calls: list[Mapping[str, Any]] = [self.http2.counters()]
        renewed, expired = self.words.get(LEASES_RENEWED), self.words.get(LEASES_EXPIRED)
        pending = self.proposer.own_open_count
        certificates = self.clients.certificates
        ends = dict(certificates.ends) if certificates is not None else {}
        if self.config.peer_tls.cert_file:
            from kvnode.net.certificates import ends_of  # OpenSSL: only where it is used

            with contextlib.suppress(ConfigError, OSError):     # consensus says what is wrong
                ends |= {f"peer-{kind}": at for kind, at in ends_of(self.config.peer_tls).items()}
        members = [] if facts.quarantine else [row.id for row in self.member.members()]

        def make() -> bytes:
            return render(
                Readings(
                    member_id=self.member_id,
                    facts=facts,
                    supervisor=supervisor,
                    applier=applier,
                    consensus=consensus,
                    gateways=gateways,
                    calls=calls + self._others(),
                    use=read_use(pid for pid in pids if pid),
                    keys=keys,
                    leases_renewed=renewed,
                    leases_expired=expired,
                    pending=pending,
                    members=members,
                    certificates=ends,
                )
            )

        return make

    def _regions(self) -> list[meters.Region]:
        if not self.regions:
            path = self.start.layout.words
            count = meters.GATEWAY + self.config.gateways
            self.regions = [meters.Region(path, number) for number in range(count)]
        return self.regions

    def publish(self) -> None:
        """What is counted elsewhere in this process goes into its region."""
        slot, hub = meters.SLOT, self.hub
        meters.put(slot["watchers"], hub.watchers)
        meters.put(slot["watch_streams"], hub.stream_count)
        meters.put(slot["slow_watchers"], hub.slow)
        meters.put(slot["pending_events"], hub.pending)
        meters.put(slot["events"], hub.events_sent)
        meters.put(slot["grpc_connections"], self.http2.connections)

    # --- several gateways -----------------------------------------------------------------------

    def _file(self, number: int) -> str:
        return os.path.join(self.start.layout.run, f"calls-{number}.json")

    def tell(self) -> None:
        """Writes this gateway's counters for the others."""
        self.publish()
        path = self._file(self.start.number)
        with open(f"{path}.tmp", "w", opener=lambda p, f: os.open(p, f, 0o600)) as file:
            json.dump(self.http2.counters(), file)
        os.rename(f"{path}.tmp", path)
        self.turns.loop.call_later(TELL_SECONDS, self.tell)

    def _others(self) -> list[Mapping[str, Any]]:
        found: list[Mapping[str, Any]] = []
        for number in range(self.config.gateways):
            if number != self.start.number:
                try:
                    with open(self._file(number)) as file:
                        found.append(json.load(file))
                except FileNotFoundError:
                    continue
        return found

    # --- listeners ------------------------------------------------------------------------------

    def serve(self) -> None:
        """The gateway serves: the metrics listeners do, too."""
        self.turns.loop.create_task(self._serve())
        if self.config.gateways > 1:
            self.tell()

    async def _serve(self) -> None:
        await self._listen(self.start.http_listeners, self.door)
        await self._listen(self.start.metrics_listeners, self.metrics_door)

    async def _listen(self, listeners: dict[str, list[int]], door: HttpDoor) -> None:
        for url, numbers in listeners.items():
            door.load()
            for number in numbers:
                await self.clients.listen(
                    socket.socket(fileno=number), has_tls(url), http1=door, http2=False
                )

    def drain(self) -> None:
        """No further requests."""
        self.door.drain()
        self.metrics_door.drain()
