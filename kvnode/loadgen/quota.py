"""Finds how much a load may write, so that all runs together stay below 80% of each member's quota.

Only the bytes in use count. Both servers reuse free pages before their files grow.

A run tells the others what it may still write by a quota reservation. That is a lease without keys,
whose ID holds the amount. A lease needs no permission for a common prefix, makes no revision, and
expires after kill -9. The ID has RESERVATION_TAG, 16 random bits, and 16 bits for 1024 times the
amount's log2.

Invariants:
  1. A run's reservation covers its writes that the sizes may not show yet, and the deletes of its
     keys.
  2. A run first raises its own reservation, then reads the others, and then reads the sizes. So of
     two runs that reserve at once, at least one sees the other.
"""

import random
import re
import time
from contextlib import suppress
from math import ceil, log2
from typing import NamedTuple

from kvnode.base.codes import Code
from kvnode.base.errors import CallerError, KvnodeError, RequestError, UnavailableError
from kvnode.base.limits import QUOTA_BYTES_DEFAULT
from kvnode.client.client import Client
from kvnode.client.reads.metrics_page import read_metrics
from kvnode.loadgen.target import Target

QUOTA_PART = 0.8
PAGE_WASTE = 2
"""A B-tree's pages may be half empty, so a byte that is written may take two."""
COMMIT_SECONDS = 0.15
"""A write shows in a member's size only after its next commit. etcd commits every 0.1 s."""
UNLIMITED_BYTES = 1 << 60
STATUS_SECONDS = 1.0
RESERVATION_TAG = 0x6B766265
RESERVATION_SECONDS = 60
"""A load replaces its reservation every few seconds."""
RESTING_RESERVATION_SECONDS = 3600
"""Between loads, a reservation is small and is not replaced."""
RESERVATION_ATTEMPTS = 20
UNSEEN_RUNS = 50
"""A user who may not list leases leaves room for this many other runs."""


class QuotaError(CallerError):
    """The keys of a workload do not fit into the store."""


class MemberSize(NamedTuple):
    """A member's bytes in use, and its quota, which is 0 or less if it has none."""

    used: float
    quota: float

    @property
    def room(self) -> int:
        """The bytes that may be written to it."""
        if self.quota <= 0:
            return UNLIMITED_BYTES
        return int((self.quota * QUOTA_PART - self.used) / PAGE_WASTE)


class QuotaShare:
    """One run's share of a target's free space. `client` grants and lists the reservations.

    `kept` is the space that the run needs to delete its keys. All amounts are bytes.
    Errors: UnavailableError if no member reports its size in time, and those of `Client`.
    """

    def __init__(self, target: Target, client: Client) -> None:
        self._target = target
        self._client = client
        self._clients = {url: target.client(url) for url in target.urls}
        self._reservations: list[int] = []

    def close(self) -> None:
        """Withdraws the reservation, and disconnects. Call it once sizes include all writes."""
        with suppress(KvnodeError):  # the reservation then expires
            self._reserve(amount=0)
        for client in self._clients.values():
            client.close()

    def begin(self, kept: int, least: int = 0) -> int:
        """Returns how much a load may write. It waits up to 20 s if others reserve its share.

        least: the minimum that the load needs.
        """
        for _ in range(RESERVATION_ATTEMPTS):
            allowed, enough = self._reserve_share(kept, held=0, least=least)
            if enough:
                return allowed
            self._reserve(kept + 1)  # the others count this run, and shrink their shares
            time.sleep(random.random())  # so that runs that began together drift apart
        allowed, _ = self._reserve_share(kept, held=0, least=least)
        return allowed

    def renew(self, kept: int, held: int, least: int = 0) -> int:
        """Returns how much may be written beyond the writes acknowledged before this call.

        held: the current limit for those further writes. Blocking: for COMMIT_SECONDS.
        """
        time.sleep(COMMIT_SECONDS)
        allowed, _ = self._reserve_share(kept, held, least)
        return allowed

    def end(self, kept: int, has_written: bool) -> None:
        """Gives up what a load has not used. Errors: none.

        Blocking: for COMMIT_SECONDS, until the store's size includes the load's writes.
        """
        if has_written:
            time.sleep(COMMIT_SECONDS)
        with suppress(KvnodeError):
            self._reserve(kept, RESTING_RESERVATION_SECONDS)

    def _reserve_share(self, kept: int, held: int, least: int) -> tuple[int, bool]:
        """Reserves a share. Returns its size, and False if waiting may bring a much larger one."""
        others = self._other_reservations()
        room = self.fullest().room - kept
        fair = max(room // (len(others) + 2), 0)  # one part stays free for a new run
        # Waiting can't bring more than all the free space, so such a demand is ignored.
        least = least if least <= room else 0
        unreserved = room - sum(others)
        available = max(unreserved // 2, held)
        wanted = max(min(fair, available), least)
        try:
            self._reserve(kept + max(held, wanted))
        except RequestError as error:
            if error.code != Code.NO_SPACE:
                raise
            return 0, True
        # Another run may have reserved the same space meanwhile, so look again (invariant 2).
        if wanted > held:
            reserved = sum(self._other_reservations())
            free = self.fullest().room - kept - reserved
            if free < wanted:
                wanted = max(free, held)
                self._reserve(kept + wanted)
        return wanted, wanted >= max(least, fair // 4)

    def _reserve(self, amount: int, seconds: int = RESERVATION_SECONDS) -> None:
        """Replaces this run's reservation. After an error, the next call withdraws what is left."""
        if amount:
            lease = RESERVATION_TAG << 32 | random.getrandbits(16) << 16 | ceil(log2(amount) * 1024)
            self._reservations.append(lease)
            try:
                self._client.grant(seconds, lease)
            except RequestError as error:
                if error.code != Code.LEASE_EXIST:
                    raise
                self._reservations.pop()
                return self._reserve(amount, seconds)
        staying = 1 if amount else 0  # the new reservation is the last in the list
        while len(self._reservations) > staying:
            try:
                self._client.revoke(self._reservations[0])
            except RequestError as error:
                if error.code != Code.LEASE_NOT_FOUND:
                    raise
            del self._reservations[0]

    def sees_others(self) -> bool:
        """Returns whether the user may read the reservations. If not, `least` must be small."""
        return self._maybe_read_reservations() is not None

    def _other_reservations(self) -> list[int]:
        reservations = self._maybe_read_reservations()
        return [0] * UNSEEN_RUNS if reservations is None else reservations

    def _maybe_read_reservations(self) -> list[int] | None:
        """Returns the amounts that other runs reserve, or None if the user may not list them."""
        try:
            leases = self._client.leases().leases
        except RequestError as error:
            if error.code != Code.PERMISSION_DENIED:
                raise
            return None
        return [
            ceil(2 ** ((lease.id & 0xFFFF) / 1024))
            for lease in leases
            if lease.id >> 32 == RESERVATION_TAG and lease.id not in self._reservations
        ]

    def fullest(self) -> MemberSize:
        """Returns the size of the member with the least free space.

        Blocking: for STATUS_SECONDS for each member that is down.
        """
        for timeout in (STATUS_SECONDS, self._target.timeout):
            sizes = []
            for url in self._clients:
                try:
                    sizes.append(MemberSize(*self._sizes(url, timeout)))
                except (KvnodeError, OSError) as error:
                    problem = error
            if sizes:
                return min(sizes, key=lambda size: size.room)
        raise UnavailableError(f"can't read how much of the quota is in use: {problem}")

    def _sizes(self, url: str, timeout: float) -> tuple[float, float]:
        """Returns the bytes in use and the quota. Older versions of etcd leave the quota out of
        their status, or show the status only to root. Their metrics have both numbers."""
        try:
            status = self._clients[url].status(timeout=timeout)
            if status.db_size_quota or url.startswith("tcp:"):
                return status.db_size_in_use, status.db_size_quota
        except RequestError:
            return self._sizes_in_metrics(url, timeout)
        try:
            return self._sizes_in_metrics(url, timeout)
        except OSError:
            return status.db_size_in_use, QUOTA_BYTES_DEFAULT

    def _sizes_in_metrics(self, url: str, timeout: float) -> tuple[float, float]:
        names = "etcd_mvcc_db_total_size_in_use_in_bytes", "etcd_server_quota_backend_bytes"
        text = read_metrics(url, self._target.credentials, timeout, *names)
        used, quota = (re.search(rf"{name} (\S+)", text) for name in names)
        if not used or not quota:
            raise OSError(f"{url}/metrics does not show it")
        return float(used[1]), float(quota[1])
