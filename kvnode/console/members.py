"""Finds the members of a cluster, and asks each for its status. This needs no quorum.

The user's endpoints are tried first, because a member may advertise a URL that can't be reached
from here. An advertised URL is used only if it has the same scheme, so that a password never goes
over a weaker connection than the user chose.

Invariants:
  1. The member list is that of the member with the highest applied index. An endpoint may be cut
     off or removed, so each new list leads to the members in it, and they may have a newer one.
  2. Only the members in that list count as responders.
"""

import re
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from kvnode.base.errors import CallerError, KvnodeError, RequestError
from kvnode.client.client import Client
from kvnode.client.results import MemberInfo, StatusResult
from kvnode.console.access import PROBE_SECONDS, NoQuorumError


@dataclass(frozen=True)
class Responder:
    """A member that has answered at `url`."""

    url: str
    client: Client
    status: StatusResult
    members: list[MemberInfo]  # empty for a learner, which lists them only on its native port

    @property
    def id(self) -> int:
        return self.status.header.member_id


@dataclass(frozen=True)
class Survey:
    """The members by name. By ID, it has each one that was asked as a responder or a failure."""

    members: list[MemberInfo]
    responders: dict[int, Responder]
    failures: dict[int, Exception]


_Answers = dict[str, Responder | Exception]
"""By URL."""


class MemberFinder:
    """Remembers the members between surveys. Only one thread may use it at a time.

    connect: makes a client for one URL, with the user's login.
    find_cause: `failures.find_cause`, for an error and some URLs.
    """

    def __init__(
        self,
        urls: list[str],
        connect: Callable[[str], Client],
        find_cause: Callable[[Exception, list[str]], Exception],
    ) -> None:
        self.scheme = urls[0].partition(":")[0]
        self._urls = urls
        self._connect = connect
        self._find_cause = find_cause
        self._clients: dict[str, Client] = {}
        self._last_urls: dict[int, str] = {}  # where each member has last answered
        self._lister: Responder | None = None  # the answer with the newest list

    def close(self) -> None:
        for client in list(self._clients.values()):
            client.close()

    def survey(self) -> Survey:
        """Asks all members. Errors: the client's if none responds, or if none has listed them."""
        answers = self._ask_all()
        if not any(answer.status.leader for answer in _responders(answers)):
            answers = self._with_causes(answers)
        if self._lister is None:
            raise _best_error(answers.values())
        members = sorted(self._lister.members, key=lambda member: member.name)
        ids = {member.id for member in members}
        responders = {each.id: each for each in reversed(_responders(answers)) if each.id in ids}
        self._last_urls |= {id: responder.url for id, responder in responders.items()}
        failures = {
            member.id: failure
            for member in members
            if member.id not in responders and (failure := self._maybe_failure(member, answers))
        }
        if not responders and not any(
            isinstance(each, NoQuorumError) for each in failures.values()
        ):
            raise _best_error(answers.values())
        return Survey(members, responders, failures)

    def advertised(self, member: MemberInfo) -> list[str]:
        """Returns the URLs of a member that the console may use."""
        urls = member.zmq_urls if self.scheme == "tcp" else member.client_urls
        return [url for url in urls if re.fullmatch(rf"{self.scheme}://[^@,/]+:\d+/?", url)]

    def _ask_all(self) -> _Answers:
        answers: _Answers = {}
        urls = self._urls
        while urls:
            answers |= zip(urls, concurrently(self._ask, urls), strict=True)
            answers = self._without_other_clusters(answers)
            self._update_list(_responders(answers))
            found = {responder.id for responder in _responders(answers)}
            members = self._lister.members if self._lister else []
            missing = [member for member in members if member.id not in found]
            advertised = {url for member in missing for url in self.advertised(member)}
            urls = sorted(advertised - answers.keys())
        return answers

    def _ask(self, url: str) -> Responder | Exception:
        if url not in self._clients:
            self._clients[url] = self._connect(url)
        client = self._clients[url]
        try:
            status = client.status(history=True, timeout=PROBE_SECONDS)
            if status.is_learner and self.scheme != "tcp":
                return Responder(url, client, status, members=[])
            members = client.member_list(serializable=True, timeout=PROBE_SECONDS).members
        except KvnodeError as error:
            return error
        return Responder(url, client, status, members)

    def _without_other_clusters(self, answers: _Answers) -> _Answers:
        """The first endpoint that responds names the cluster. An address may have been reused."""
        responders = _responders(answers)
        own = next((each for each in responders if each.url in self._urls), self._lister)
        if own is None:
            return answers
        return answers | {
            each.url: CallerError(f"{each.url} belongs to the cluster {_cluster_of(each):x}")
            for each in responders
            if _cluster_of(each) != _cluster_of(own)
        }

    def _update_list(self, responders: list[Responder]) -> None:
        listers = [responder for responder in responders if responder.members]
        # The last survey's list may be the newest, if those who respond now are cut off. But the
        # indexes of a restored cluster start anew, so members with a leader always replace it.
        last = self._lister
        if last and not any(
            lister.status.leader or _cluster_of(lister) != _cluster_of(last) for lister in listers
        ):
            listers.append(last)
        if listers:
            self._lister = max(listers, key=lambda lister: lister.status.raft_applied_index)

    def _with_causes(self, answers: _Answers) -> _Answers:
        """Tells the members that can't check the password from those that are down."""

        def with_cause(url: str) -> Responder | Exception:
            answer = answers[url]
            return answer if isinstance(answer, Responder) else self._find_cause(answer, [url])

        return dict(zip(answers, concurrently(with_cause, answers), strict=True))

    def _maybe_failure(self, member: MemberInfo, answers: _Answers) -> Exception | None:
        """Returns why a member has not answered, or None if there is no URL to ask it at."""
        urls = self._last_urls.get(member.id, ""), *self.advertised(member)
        for url in filter(answers.__contains__, urls):
            answer = answers[url]
            if isinstance(answer, Responder):
                return CallerError(f"{url} belongs to the member {answer.id:x}")
            return answer
        return None


def concurrently[T, R](function: Callable[[T], R], items: Iterable[T]) -> list[R]:
    with ThreadPoolExecutor() as pool:
        return list(pool.map(function, items))


def _responders(answers: _Answers) -> list[Responder]:
    return [answer for answer in answers.values() if isinstance(answer, Responder)]


def _cluster_of(responder: Responder) -> int:
    return responder.status.header.cluster_id


def _best_error(answers: Iterable[Responder | Exception]) -> Exception:
    """Returns why there is no list of members to show."""
    errors = []
    for answer in answers:
        if not isinstance(answer, Responder):
            errors.append(answer)
        elif answer.members:
            return CallerError(
                f"Only {answer.url} responds, and it was removed from the cluster. Add a current "
                "member to --endpoints."
            )
        else:
            return CallerError(
                "Only a learner responds, and it does not list the members. Add a voting member to "
                "--endpoints."
            )
    # A member's refusal says more than another one's silence.
    return max(errors, key=lambda error: isinstance(error, RequestError | NoQuorumError))
