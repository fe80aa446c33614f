"""Finds how much a load may write before any member reaches 80% of its quota.

Only the bytes in use count. Both servers reuse free pages before their files grow.
"""

from __future__ import annotations

import re
import time
from http.client import HTTPException
from urllib.request import HTTPSHandler, ProxyHandler, build_opener

from kvnode.base.errors import CallerError, KvnodeError, RequestError, UnavailableError
from kvnode.base.limits import QUOTA_BYTES_DEFAULT
from kvnode.loadgen.target import Target

QUOTA_PART = 0.8
PAGE_WASTE = 2
"""A B-tree's pages may be half empty, so a byte that is written may take two."""
COMMIT_SECONDS = 0.15
"""A write shows in a member's size only after its next commit. etcd commits every 0.1 s."""
UNLIMITED_BYTES = 1 << 60
STATUS_SECONDS = 1.0


class QuotaError(CallerError):
    """The keys of a workload do not fit into the store."""


class Quota:
    """Asks each endpoint of a target for its size."""

    def __init__(self, target: Target) -> None:
        self._target = target
        self._clients = {url: target.client(url) for url in target.urls}

    def close(self) -> None:
        """Closes the connections."""
        for client in self._clients.values():
            client.close()

    def room_bytes(self) -> int:
        """Returns how many bytes may follow the writes that were acknowledged before this call.

        Blocking: for COMMIT_SECONDS, and STATUS_SECONDS for each member that is down.
        Errors: UnavailableError if no member tells its size within the target's timeout.
        """
        time.sleep(COMMIT_SECONDS)
        for timeout in (STATUS_SECONDS, self._target.timeout):
            rooms = []
            for url in self._clients:
                try:
                    used, quota = self._sizes(url, timeout)
                    rooms.append(quota * QUOTA_PART - used if quota > 0 else UNLIMITED_BYTES)
                except (KvnodeError, OSError, HTTPException) as error:
                    problem = error
            if rooms:
                return int(min(rooms) / PAGE_WASTE)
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
        except (OSError, HTTPException):
            return status.db_size_in_use, QUOTA_BYTES_DEFAULT

    def _sizes_in_metrics(self, url: str, timeout: float) -> tuple[float, float]:
        context = self._target.credentials.context("http/1.1") if url.startswith("https:") else None
        opener = build_opener(ProxyHandler({}), HTTPSHandler(context=context))
        with opener.open(f"{url.rstrip('/')}/metrics", timeout=timeout) as response:
            text = response.read().decode()
        used, quota = (re.search(rf"\n{name} (\S+)", text) for name in (
            "etcd_mvcc_db_total_size_in_use_in_bytes", "etcd_server_quota_backend_bytes"))
        if not used or not quota:
            raise OSError(f"{url}/metrics does not show it")
        return float(used[1]), float(quota[1])
