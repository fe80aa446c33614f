"""Describes the cluster: its members, their alarms and lags, and the charts of their metrics."""

import time
from contextlib import suppress
from dataclasses import dataclass
from threading import Lock

from kvnode.base.errors import CallerError, KvnodeError, reason_of
from kvnode.client.credentials import Credentials
from kvnode.client.results import MemberInfo, StatusResult
from kvnode.console.access import PROBE_SECONDS, Json, NoQuorumError
from kvnode.console.alarms import explain_alarms
from kvnode.console.members import MemberFinder, Responder, Survey, concurrently
from kvnode.console.traffic import MemberMetrics, TrafficCharts, fetch_metrics


@dataclass
class _Scrape:
    """What only the Cluster page asks a member for."""

    lag: int | None = None
    metrics: MemberMetrics | None = None
    why_no_metrics: str = ""


class ClusterRoutes:
    def __init__(self, finder: MemberFinder, credentials: Credentials) -> None:
        self._finder = finder
        self._credentials = credentials
        self._traffic = TrafficCharts()
        self._lock = Lock()

    def cluster(self, scrape: bool = True) -> Json:
        """Returns the members, the alarms, the age of the last backup and the charts' points.

        scrape: False leaves out the lag, and what only /metrics has. That is cheap enough for
            every page.
        """
        started = time.time()
        with self._lock:
            survey = self._finder.survey()
            statuses = [responder.status for responder in survey.responders.values()]
            # A member that is cut off may still believe in a leader of an earlier term.
            term, leader = max(((each.raft_term, each.leader) for each in statuses), default=(0, 0))
            scrapes = {id: _Scrape() for id in survey.responders}
            if scrape:
                self._scrape(survey, scrapes, leader, started)
            backup_ages = [
                each.metrics.backup_age_seconds for each in scrapes.values() if each.metrics
            ]
            errors = {status.header.member_id: status.errors for status in statuses}
            names = {member.id: member.name for member in survey.members}
            return {
                "term": term or None,
                "revision": max((status.revision for status in statuses), default=None),
                "members": [
                    self._describe_member(member, survey, scrapes, leader)
                    for member in survey.members
                ],
                "alarms": explain_alarms(errors, names),
                "points": list(self._traffic.points) if scrape else [],
                "charts": self._traffic.has_figures,
                "backup_age": min((age for age in backup_ages if age is not None), default=None),
            }

    def _scrape(
        self, survey: Survey, scrapes: dict[int, _Scrape], leader: int, started: float
    ) -> None:
        if leader in survey.responders:
            for id, lag in _measure_lags(survey.responders, leader).items():
                scrapes[id].lag = lag
        concurrently(
            lambda member: self._read_metrics(
                member, survey.responders[member.id], scrapes[member.id]
            ),
            [member for member in survey.members if member.id in scrapes],
        )
        metrics = {id: each.metrics for id, each in scrapes.items() if each.metrics}
        self._traffic.add(started, time.time(), metrics)

    def _read_metrics(self, member: MemberInfo, responder: Responder, scrape: _Scrape) -> None:
        # The native port has no /metrics.
        urls = member.client_urls if self._finder.scheme == "tcp" else [responder.url]
        for url in urls:
            try:
                scrape.metrics = fetch_metrics(url, self._credentials, PROBE_SECONDS)
            except (OSError, ValueError, CallerError) as error:
                scrape.why_no_metrics = (
                    f"Its /metrics can't be read ({error}). {self._metrics_remedy(url)}"
                )
            else:
                return

    def _metrics_remedy(self, url: str) -> str:
        if self._finder.scheme == "tcp" and url.startswith("https:"):
            return (
                f"Run kvnode ui --endpoints {url} with --cacert, and with --cert and --key if the "
                "member requires them."
            )
        return f"Check that {url}/metrics can be reached from here."

    def _describe_member(
        self, member: MemberInfo, survey: Survey, scrapes: dict[int, _Scrape], leader: int
    ) -> Json:
        """`state` is "up", "unreachable" or "not asked". For the last two, `problem` says why."""
        fields: Json = {
            "id": f"{member.id:x}",
            "name": member.name,
            "learner": member.is_learner,
            "leader": member.id == leader,
            "url": next(iter(member.client_urls), ""),
        }
        if member.id in survey.responders:
            return fields | _describe_responder(survey.responders[member.id], scrapes[member.id])
        failure = survey.failures.get(member.id)
        if isinstance(failure, NoQuorumError):
            state, problem = "not asked", "It responds, but has no quorum to check the password."
        elif failure:
            state, problem = "unreachable", reason_of(failure)
        elif member.name:
            state, problem = "not asked", f"It advertises no {self._finder.scheme}:// address."
        else:
            state, problem = "unreachable", "It was added, and has not started yet."
        if state == "unreachable":
            fields["leader"] = False  # the others may not have noticed yet that it is gone
        return fields | {"state": state, "problem": problem, "why_no_metrics": "It can't be asked."}


def _measure_lags(responders: dict[int, Responder], leader: int) -> dict[int, int]:
    """A lag counts the entries that were committed before a member was asked, and not applied.

    So the leader is asked first, and the members right after it. The statuses that found them
    won't do: these may be seconds apart, and every write in between would count as lag.
    """

    def maybe_status(id: int) -> StatusResult | None:
        with suppress(KvnodeError):
            return responders[id].client.status(timeout=PROBE_SECONDS)
        return None

    first = maybe_status(leader)
    if first is None:
        return {}
    return {
        status.header.member_id: max(0, first.raft_index - status.raft_applied_index)
        for status in concurrently(maybe_status, responders)
        if status and status.header.member_id in responders
    }


def _product(url: str, status: StatusResult, metrics: MemberMetrics | None) -> str:
    """Over etcd's API, kvnode's status has that API's version. Only its metrics have its own."""
    if url.startswith("tcp:"):
        return f"kvnode {status.version}"
    if metrics is None:
        return f"etcd API {status.version}"
    if metrics.kvnode_version:
        return f"kvnode {metrics.kvnode_version}"
    return f"etcd {status.version}"


def _describe_responder(responder: Responder, scrape: _Scrape) -> Json:
    status, metrics = responder.status, scrape.metrics
    return {
        "state": "up",
        "url": responder.url,
        "version": _product(responder.url, status, metrics),
        "has_leader": bool(status.leader),
        "size": status.db_size,
        "used": status.db_size_in_use,
        "lag": scrape.lag,
        "quota": status.db_size_quota or (metrics and metrics.quota_bytes),
        # etcd's quota counts the file's free pages too. Only kvnode reports its oldest revision.
        "quota_counts_file": not status.oldest_revision,
        "why_no_metrics": "" if metrics else scrape.why_no_metrics,
    }
