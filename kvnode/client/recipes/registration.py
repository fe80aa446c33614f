"""Service discovery: an entry that advertises a service's address while it is healthy.

The entry is the key NAME/ADDRESS, which etcd's gRPC resolver reads, and optionally a key for
CoreDNS. Both have the same JSON value, because each reader ignores the other's fields.

In a restart, the new instance may register the same address before the old one has ended. The new
one is the *successor*.

Invariants:
  1. An entry is removed only by ending its lease. A successor has moved the keys to its own lease,
     so they stay.
  2. Only the first write replaces the keys of another lease. So an old instance never takes the
     entry back from its successor.
"""

from __future__ import annotations

import asyncio
import json
import logging
import re
from typing import Any, Self

from kvnode.base.codes import Code, Kind
from kvnode.base.errors import CallerError, RequestError
from kvnode.client.arguments import public
from kvnode.client.conditions import get, mod_revision, put
from kvnode.client.links.link import Link
from kvnode.client.messages import txn_request
from kvnode.client.misuse import WithoutTruth
from kvnode.client.recipes.health_checks import HealthCheck
from kvnode.client.recipes.lease import AsyncLease
from kvnode.client.resource import AsyncResource

OUTAGE_WAIT_SECONDS = 0.5
"""How long closing waits for a store that has not responded for a whole TTL."""

_ADDRESS = re.compile(
    r"(?:\[(?P<ipv6>[0-9a-fA-F:.]+)\]|(?P<host>[\w.-]+)):(?P<port>\d{1,5})", re.ASCII
)
_DNS_NAME = re.compile(r"[\w-]{1,63}(?:\.[\w-]{1,63})*+\.?", re.ASCII)


def entry_for(name: str, address: str, dns: str, dns_path: str, ttl: int) -> dict[str, str]:
    """Returns the keys of an entry, with their values. Errors: ValueError."""
    match = _ADDRESS.fullmatch(address)
    if not match or not 0 < int(match["port"]) < 65536:
        raise ValueError(f"the address must be HOST:PORT or [IPV6]:PORT, not {address!r}")
    host = match["ipv6"] or match["host"]
    if not host.strip("0.:"):
        raise ValueError(f"others can't connect to {host}; give an address of this machine")
    if not name.strip("/"):
        raise ValueError("the service's name must not be empty")
    keys = [f"{name.rstrip('/')}/{address}"]
    if dns:
        if not _DNS_NAME.fullmatch(dns):
            raise ValueError(f"{dns!r} is not a DNS name")
        labels = [*reversed(dns.rstrip(".").split(".")), re.sub(r"\W", "-", address).strip("-")]
        keys.append(f"/{dns_path.strip('/')}/{'/'.join(labels).lower()}")
    value = {"Op": 0, "Addr": address, "host": host, "port": int(match["port"]), "ttl": ttl}
    return dict.fromkeys(keys, json.dumps(value))


@public
class AsyncRegistration(AsyncResource, WithoutTruth):
    """A service discovery entry, which exists while its health check passes. Closing removes it.

    It is recreated automatically after an outage, or if someone deletes it. The logger "kvnode"
    reports each change of its state.

    key: the entry's key, NAME/ADDRESS.
    """

    _instead_of_truth = "test `registered`, or `is None`"

    def __init__(
        self,
        link: Link,
        entry: dict[str, str],
        check: HealthCheck | None,
        ttl: int,
        interval: float,
        timeout: float,
    ) -> None:
        if ttl < 1 or not interval:
            raise ValueError("the ttl must be at least 1 second, and the interval more than 0")
        self.key = next(iter(entry))
        self._link = link
        self._entry = entry
        self._check = check
        self._ttl = ttl
        self._interval = interval
        self._timeout = timeout
        self._lease: AsyncLease | None = None
        self._last_lease_id = 0  # the ID of the lease in the last write
        self._announced = False  # the last update found or wrote our entry
        self._logged_problem = ""
        self._task: asyncio.Task[None] | None = None
        self._revocation: asyncio.Task[None] | None = None

    def _describe(self) -> str:
        return f"{self.key!r}, registered={self.registered}"

    @property
    def registered(self) -> bool:
        """Whether this instance's entry is in the store, as far as this client can know."""
        return self._announced and self._lease is not None and self._lease.alive

    async def open(self) -> Self:
        """Starts the periodic health check, and registers the service if it passes. Idempotent."""
        if self._task is None:
            try:
                await self._update(first=True)
            except BaseException:
                await self._withdraw()
                raise
            self._task = self._link.spawn(self._keep_current())
        return self

    async def close(self) -> None:
        """Removes the entry, unless a newer instance has replaced it. Idempotent.

        Errors: none. If no member responds in time, the entry expires by itself.
        """
        if self._task is not None and not self._link.inherited:
            self._task.cancel()
            await asyncio.wait([self._task])
            is_outage = self._lease is not None and not self._lease.alive
            await self._withdraw(OUTAGE_WAIT_SECONDS if is_outage else None)

    async def _keep_current(self) -> None:
        while True:
            await asyncio.sleep(self._interval)
            await self._update()

    async def _update(self, first: bool = False) -> None:
        problem = await self._check.run() if self._check else ""
        if problem:
            await self._withdraw()
        else:
            try:
                problem = await self._announce()
            except Exception as error:  # this includes the errors of a token function
                if isinstance(error, RequestError) and error.code == Code.LEASE_NOT_FOUND:
                    await self._withdraw()
                elif first and isinstance(error, CallerError):
                    raise
                problem = str(error)
        self._record_outcome(problem)

    def _record_outcome(self, problem: str) -> None:
        """Logs each change. `problem` is why the service is not registered, or "" if it is."""
        was_announced = self._announced
        self._announced = not problem
        if problem and problem != self._logged_problem:
            logging.getLogger("kvnode").warning("%s is not registered: %s", self.key, problem)
        elif self._announced and not was_announced:
            logging.getLogger("kvnode").info("%s is registered", self.key)
        self._logged_problem = problem

    async def _announce(self) -> str:
        """Writes the keys that are due. Returns "", or why the entry is not ours."""
        if self._lease is None or self._lease.lost:
            await self._withdraw()
            self._lease = await AsyncLease(
                self._link, self._ttl, id=0, on_lost=None, timeout=self._timeout
            )
        due: list[str] = []  # the keys to write
        unchanged = []  # the conditions of that write
        taken = False  # another instance has one of the keys
        if not self._last_lease_id:  # the first write replaces whatever is there
            due = list(self._entry)
        else:
            read = await self._txn([], [get(key) for key in self._entry])
            for key, current in zip(self._entry, read.responses, strict=True):
                holder = current.kvs[0].lease if current.kvs else 0
                revision = current.kvs[0].mod_revision if current.kvs else 0
                if holder == self._lease.id:
                    continue
                # Our last lease may have outlived an outage. A key without one would stay for ever.
                if holder in (0, self._last_lease_id):
                    due.append(key)
                    unchanged.append(mod_revision(key) == revision)
                else:
                    taken = True
        if due:
            puts = [put(key, self._entry[key], lease=self._lease) for key in due]
            if not (await self._txn(unchanged, puts)).succeeded:
                taken = True
            self._last_lease_id = self._lease.id
        return "another instance has replaced the entry" if taken else ""

    async def _txn(self, conditions: list[Any], operations: list[Any]) -> Any:
        body = txn_request(conditions, operations)
        return await self._link.request(Kind.TXN, body, self._timeout)

    async def _withdraw(self, seconds: float | None = None) -> None:
        """Ends the lease. If the caller is cancelled, the next call waits for the same request."""
        if self._lease is not None:
            self._revocation = self._link.spawn(self._lease.close())
            self._lease = None
        if self._revocation is not None:
            await asyncio.wait([self._revocation], timeout=seconds)
