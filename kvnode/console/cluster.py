"""Asks each member for its status and its metrics. This needs no quorum.

The user's endpoints are tried first, because a member may advertise a URL that can't be reached
from here. An advertised URL is used only if it has the same scheme, so that a password never goes
over a weaker connection than the user chose.
"""

import re
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from threading import Lock

from kvnode.base.errors import CallerError, KvnodeError, RequestError
from kvnode.client.client import Client
from kvnode.client.credentials import Credentials
from kvnode.client.results import MemberInfo, StatusResult
from kvnode.console.access import PROBE_SECONDS, Json
from kvnode.console.alarms import explain_alarms
from kvnode.console.traffic import MemberMetrics, TrafficCharts, fetch_metrics


@dataclass
class _Responder:
    """A member that has answered at `url`. Only a scrape fills in the last three fields."""

    url: str
    status: StatusResult
    members: list[MemberInfo]  # empty for a learner, which lists them only on its native port
    lag: int | None = None
    metrics: MemberMetrics | None = None
    why_no_metrics: str = ""

    @property
    def id(self) -> int:
        return self.status.header.member_id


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

        scrape: False leaves out the lag, and what only /metrics has. That is cheap enough for
            every page.
        """
        started = time.time()
        with self._lock:
            responders = self._find_responders()
            statuses = [responder.status for responder in responders.values()]
            # A member that is cut off may still believe in a leader of an earlier term.
            newest = max(statuses, key=lambda status: (status.raft_term, bool(status.leader)))
            if scrape:
                self._scrape(responders, newest.leader, started)
            members = [
                self._describe_member(member, responders.get(member.id), newest.leader)
                for member in sorted(self._members, key=lambda member: member.name)
            ]
            backup_ages = [
                each.metrics.backup_age_seconds for each in responders.values() if each.metrics
            ]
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

    def _find_responders(self) -> dict[int, _Responder]:
        """Updates the member list, and returns those that answer by ID. Errors: the client's."""
        answers = _concurrently(self._ask, self._urls)
        responders = _by_id(answers)
        member_lists = (each.members for each in responders.values() if each.members)
        self._members = next(member_lists, self._members)
        missing = [member for member in self._members if member.id not in responders]
        advertised = {url for member in missing for url in self._advertised(member)}
        responders = _by_id(_concurrently(self._ask, advertised - set(self._urls))) | responders
        if not responders:
            errors = [answer for answer in answers if isinstance(answer, KvnodeError)]
            # A member's refusal says more than another one's silence.
            raise max(errors, key=lambda error: isinstance(error, RequestError))
        if not self._members:
            raise CallerError(
                "Only a learner responds, and it does not list the members. Add a voting member to "
                "--endpoints."
            )
        return responders

    def _advertised(self, member: MemberInfo) -> list[str]:
        urls = member.zmq_urls if self._scheme == "tcp" else member.client_urls
        return [url for url in urls if re.fullmatch(rf"{self._scheme}://[^@,/]+:\d+/?", url)]

    def _ask(self, url: str) -> _Responder | KvnodeError:
        if url not in self._clients:
            self._clients[url] = self._connect(url)
        client = self._clients[url]
        try:
            status = client.status(timeout=PROBE_SECONDS)
            if status.is_learner and self._scheme != "tcp":
                return _Responder(url, status, members=[])
            members = client.member_list(serializable=True, timeout=PROBE_SECONDS).members
        except KvnodeError as error:
            return error
        return _Responder(url, status, members)

    def _scrape(self, responders: dict[int, _Responder], leader: int, started: float) -> None:
        if leader in responders:
            self._measure_lags(responders[leader], responders.values())
        _concurrently(self._read_metrics, responders.values())
        metrics = {id: each.metrics for id, each in responders.items() if each.metrics}
        self._traffic.add(started, time.time(), metrics)

    def _measure_lags(self, leader: _Responder, responders: Iterable[_Responder]) -> None:
        """A lag counts the entries that were committed before a member was asked, and not applied.

        So the leader is asked first, and the members right after it. The statuses that found them
        won't do: these may be seconds apart, and every write in between would count as lag.
        """

        def status(responder: _Responder) -> StatusResult:
            return self._clients[responder.url].status(timeout=PROBE_SECONDS)

        def measure(responder: _Responder) -> None:
            with suppress(KvnodeError):
                responder.lag = max(0, committed - status(responder).raft_applied_index)

        with suppress(KvnodeError):
            committed = status(leader).raft_index
            _concurrently(measure, responders)

    def _read_metrics(self, responder: _Responder) -> None:
        urls = [responder.url]
        if self._scheme == "tcp":  # the native port has no /metrics
            client_urls = {member.id: member.client_urls for member in self._members}
            urls = client_urls.get(responder.id, [])
        for url in urls:
            try:
                responder.metrics = fetch_metrics(url, self._credentials, PROBE_SECONDS)
            except (OSError, ValueError, CallerError) as error:
                responder.why_no_metrics = (
                    f"Its /metrics can't be read ({error}). {self._metrics_remedy(url)}"
                )
            else:
                return

    def _metrics_remedy(self, url: str) -> str:
        if self._scheme == "tcp" and url.startswith("https:"):
            return (
                f"Run kvnode ui --endpoints {url} with --cacert, and with --cert and --key if the "
                "member requires them."
            )
        return f"Check that {url}/metrics can be reached from here."

    def _describe_member(
        self, member: MemberInfo, responder: _Responder | None, leader: int
    ) -> Json:
        """`state` is "up", "unreachable", or "not asked" if the console has no URL for it."""
        fields: Json = {
            "id": f"{member.id:x}",
            "name": member.name,
            "learner": member.is_learner,
            "leader": member.id == leader,
            "url": next(iter(member.client_urls), ""),
        }
        if responder:
            return fields | _describe_responder(responder)
        if member.name and not self._advertised(member):  # it has no name until it has started
            why = f"It advertises no {self._scheme}:// address."
            return fields | {"state": "not asked", "why_not_asked": why, "why_no_metrics": why}
        # The others may not have noticed yet that their leader is gone.
        why = "It does not respond."
        return fields | {"state": "unreachable", "leader": False, "why_no_metrics": why}


def _concurrently[T, R](function: Callable[[T], R], items: Iterable[T]) -> list[R]:
    with ThreadPoolExecutor() as pool:
        return list(pool.map(function, items))


def _by_id(answers: list[_Responder | KvnodeError]) -> dict[int, _Responder]:
    return {answer.id: answer for answer in answers if isinstance(answer, _Responder)}


def _product(url: str, status: StatusResult, metrics: MemberMetrics | None) -> str:
    """Over etcd's API, kvnode's status has that API's version. Only its metrics have its own."""
    if url.startswith("tcp:"):
        return f"kvnode {status.version}"
    if metrics is None:
        return f"etcd API {status.version}"
    if metrics.kvnode_version:
        return f"kvnode {metrics.kvnode_version}"
    return f"etcd {status.version}"


def _describe_responder(responder: _Responder) -> Json:
    status, metrics = responder.status, responder.metrics
    return {
        "state": "up",
        "url": responder.url,
        "version": _product(responder.url, status, metrics),
        "has_leader": bool(status.leader),
        "size": status.db_size,
        "used": status.db_size_in_use,
        "lag": responder.lag,
        "quota": status.db_size_quota or (metrics and metrics.quota_bytes),
        "why_no_metrics": "" if metrics else responder.why_no_metrics,
    }
