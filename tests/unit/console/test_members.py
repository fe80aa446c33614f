"""Which list of members the console believes, and where it looks for them."""

from unittest.mock import Mock

import pytest

from kvnode.base.errors import CallerError, UnavailableError
from kvnode.console.members import MemberFinder


def url_of(id: int) -> str:
    return f"http://m{id}:2379"


class Network:
    """Members that respond, by URL."""

    def __init__(self) -> None:
        self.members = {}

    def run(self, id, index, listed, leader=0, cluster=1, at=None) -> None:
        status = Mock(raft_applied_index=index, leader=leader, is_learner=False)
        status.header = Mock(member_id=id, cluster_id=cluster)
        rows = [Mock(id=each, client_urls=[url_of(each)]) for each in listed]
        for row in rows:
            row.name = f"m{row.id}"
        self.members[at or url_of(id)] = status, Mock(members=rows)

    def finder(self, *urls: str) -> MemberFinder:
        return MemberFinder(list(urls), self._connect, lambda error, urls: error)

    def _connect(self, url: str) -> Mock:
        def answer(part: int):
            if url not in self.members:
                raise UnavailableError(f"{url} is silent")
            return self.members[url][part]

        return Mock(status=lambda **_: answer(0), member_list=lambda **_: answer(1))


@pytest.fixture
def network() -> Network:
    return Network()


def ids(finder: MemberFinder) -> list[int]:
    return [member.id for member in finder.survey().members]


def test_an_old_list_leads_to_newer_ones(network: Network) -> None:
    network.run(1, index=10, listed=[1, 2])
    network.run(2, index=20, listed=[2, 3])
    network.run(3, index=30, listed=[2, 3, 4], leader=3)
    network.run(4, index=29, listed=[2, 3, 4], leader=3)
    survey = network.finder(url_of(1)).survey()
    assert [member.id for member in survey.members] == sorted(survey.responders) == [2, 3, 4]


@pytest.mark.parametrize(
    ("leader", "cluster", "listed"),
    [(0, 1, [1, 2, 3]), (1, 1, [1]), (0, 7, [1])],
    ids=["cut off", "restored", "another cluster"],
)
def test_a_list_with_a_lower_index(network: Network, leader, cluster, listed) -> None:
    network.run(1, index=10, listed=[1, 2])
    network.run(2, index=20, listed=[1, 2, 3], leader=2)
    finder = network.finder(url_of(1))
    assert ids(finder) == [1, 2, 3]
    network.members.clear()
    network.run(1, index=10, listed=[1], leader=leader, cluster=cluster)
    assert ids(finder) == listed


@pytest.mark.parametrize(("cluster", "owner"), [(1, "the member 9"), (7, "the cluster 7")])
def test_an_address_has_a_new_owner(network: Network, cluster: int, owner: str) -> None:
    network.run(1, index=10, listed=[1, 2], leader=1)
    network.run(9, index=99 if cluster == 7 else 1, listed=[9], cluster=cluster, at=url_of(2))
    survey = network.finder(url_of(1)).survey()
    assert list(survey.responders) == [1]
    assert str(survey.failures[2]) == f"{url_of(2)} belongs to {owner}"


def test_a_failure_is_that_of_the_users_url(network: Network) -> None:
    tunnel = "http://localhost:1"
    network.run(1, index=10, listed=[1, 2])
    network.run(2, index=10, listed=[1, 2], at=tunnel)
    finder = network.finder(url_of(1), tunnel)
    assert finder.survey().responders[2].url == tunnel
    del network.members[tunnel]
    assert str(finder.survey().failures[2]) == f"{tunnel} is silent"


def test_only_a_removed_member_responds(network: Network) -> None:
    network.run(1, index=10, listed=[2])
    with pytest.raises(CallerError, match="it was removed"):
        network.finder(url_of(1)).survey()


def test_a_member_is_asked_at_each_spelling_of_a_client_url(network: Network) -> None:
    usable = ["http://a:2379", "http://a:2379/", "http://[fe80::1%25eth0]:2379"]
    member = Mock(client_urls=[*usable, "https://a:2379", "http://a:2379/x", "http://u@a:2379"])
    assert network.finder("http://b:2379").advertised(member) == usable
