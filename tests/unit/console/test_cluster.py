"""Where the console looks for the members of a cluster."""

from unittest.mock import Mock

from kvnode.client.credentials import Credentials
from kvnode.console.cluster import ClusterRoutes


def test_a_member_is_asked_at_each_spelling_of_a_client_url() -> None:
    usable = ["http://a:2379", "http://a:2379/", "http://[fe80::1%25eth0]:2379"]
    member = Mock(client_urls=[*usable, "https://a:2379", "http://a:2379/x", "http://u@a:2379"])
    assert ClusterRoutes(["http://b:2379"], Mock(), Credentials())._advertised(member) == usable
