"""Asks each member for its status and its metrics. This needs no quorum.

The user's endpoints are tried first, because a member may advertise a URL that can't be reached
from here. An advertised URL is used only if it has the same scheme, so that a password never goes
over a weaker connection than the user chose.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from threading import Lock

from kvnode.base.errors import KvnodeError, UnavailableError
from kvnode.client.client import Client
from kvnode.client.credentials import Credentials
from kvnode.client.results import MemberInfo, StatusResult
from kvnode.console.access import PROBE_SECONDS, Json
from kvnode.console.alarms import explain_alarms
from kvnode.console.traffic import MemberMetrics, TrafficCharts, maybe_fetch_metrics


@dataclass
class _ProbeResult:
    """What one URL has answered. It has either a status or an error."""

    url: str
    status: StatusResult | None = None
    error: KvnodeError | None = None
    members: list[MemberInfo] = field(default_factory=list)
    metrics: MemberMetrics | None = None


class ClusterRoutes:
    """`connect` makes a client for one URL, with the user's login."""

    def __init__(
        self, urls: list[str], connect: Callable[[str], Client], credentials: Credentials
    ) -> None:
        self._urls = urls
        self._scheme = urls[0].partition(":")[0]
        self._connect = connect
        self._credentials = credentials
        self._clients: dict[str, Client] = {}
        self._members: list[MemberInfo] = []
        self._traffic = TrafficCharts()
        self._lock = Lock()

    def close(self) -> None:
        for client in list(self._clients.values()):
            client.close()

    def cluster(self, scrape: bool = True) -> Json:
        """Returns the members, the alarms, the age of the last backup and the charts' points.

        scrape: False leaves out what only /metrics has. That is cheap enough for every page.
        """
        started = time.time()
        with self._lock:
            probe_by_id = self._probe_members(scrape)
            statuses = [probe.status for probe in probe_by_id.values() if probe.status]
            metrics = {id: probe.metrics for id, probe in probe_by_id.items() if probe.metrics}
            if scrape:
                self._traffic.add(started, time.time(), metrics)
            # A member that is cut off may still believe in a leader of an earlier term.
            newest = max(statuses, key=lambda status: (status.raft_term, bool(status.leader)))
            index = max(status.raft_index for status in statuses)
            members = [
                _describe_member(member, probe_by_id.get(member.id), newest.leader, index)
                for member in sorted(self._members, key=lambda member: member.name)
            ]
            backup_ages = [reading.backup_age_seconds for reading in metrics.values()]
            errors = {status.header.member_id: status.errors for status in statuses}
            names = {member.id: member.name for member in self._members}
            return {
                "id": f"{newest.header.cluster_id:x}",
                "term": newest.raft_term,
                "revision": max(status.revision for status in statuses),
                "members": members,
                "alarms": explain_alarms(errors, names),
                "points": list(self._traffic.points) if scrape else [],
                "charts": self._traffic.has_figures,
                "backup_age": min((age for age in backup_ages if age is not None), default=None),
            }

    def _probe_members(self, scrape: bool) -> dict[int, _ProbeResult]:
        """Updates the member list, and returns the responses by member ID. Errors: the client's."""
        probes = self._probe_all(self._urls, scrape)
        self._members = next((probe.members for probe in probes if probe.members), self._members)
        answered = {probe.status.header.member_id for probe in probes if probe.status}
        missing = [member for member in self._members if member.id not in answered]
        advertised = {url for member in missing for url in self._advertised(member)}
        probes += self._probe_all(advertised - set(self._urls), scrape)
        probe_by_id = {probe.status.header.member_id: probe for probe in probes if probe.status}
        if not probe_by_id:
            raise probes[0].error or UnavailableError("no member responds")
        return probe_by_id

    def _advertised(self, member: MemberInfo) -> list[str]:
        urls = member.zmq_urls if self._scheme == "tcp" else member.client_urls
        return [url for url in urls if re.fullmatch(rf"{self._scheme}://[^@,/]+:\d+/?", url)]

    def _probe_all(self, urls: Iterable[str], scrape: bool) -> list[_ProbeResult]:
        with ThreadPoolExecutor() as pool:
            return list(pool.map(partial(self._probe, scrape=scrape), urls))

    def _probe(self, url: str, scrape: bool) -> _ProbeResult:
        if url not in self._clients:
            self._clients[url] = self._connect(url)
        client = self._clients[url]
        try:
            status = client.status(timeout=PROBE_SECONDS)
            members = client.member_list(serializable=True, timeout=PROBE_SECONDS).members
        except KvnodeError as error:
            return _ProbeResult(url, error=error)
        if not scrape:
            return _ProbeResult(url, status, members=members)
        pages = [url]
        if self._scheme == "tcp":  # the native port has no /metrics
            client_urls = {member.id: member.client_urls for member in members}
            pages = client_urls.get(status.header.member_id, [])
        metrics = (maybe_fetch_metrics(page, self._credentials, PROBE_SECONDS) for page in pages)
        return _ProbeResult(url, status, members=members, metrics=next(filter(None, metrics), None))


def _product(url: str, status: StatusResult, metrics: MemberMetrics | None) -> str:
    """Over etcd's API, kvnode's status has that API's version. Only its metrics have its own."""
    if url.startswith("tcp:"):
        return f"kvnode {status.version}"
    if metrics is None:
        return f"etcd API {status.version}"
    if metrics.kvnode_version:
        return f"kvnode {metrics.kvnode_version}"
    return f"etcd {status.version}"


def _describe_member(
    member: MemberInfo, probe: _ProbeResult | None, leader: int, newest_index: int
) -> Json:
    """`probe` is None if the member has not responded."""
    fields: Json = {
        "id": f"{member.id:x}",
        "name": member.name,
        "learner": member.is_learner,
        "leader": member.id == leader and probe is not None,
        "url": next(iter(member.client_urls), ""),
    }
    if probe is None or probe.status is None:
        return fields
    status = probe.status
    return fields | {
        "url": probe.url,
        "version": _product(probe.url, status, probe.metrics),
        "has_leader": bool(status.leader),
        "size": status.db_size,
        "used": status.db_size_in_use,
        "lag": max(0, newest_index - status.raft_applied_index),
        "quota": status.db_size_quota or (probe.metrics and probe.metrics.quota_bytes),
    }
