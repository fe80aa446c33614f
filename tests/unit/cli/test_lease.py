"""How long `lease keep-alive` waits for a member."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from kvnode.cli.etcdctl import lease
from kvnode.cli.main import run
from kvnode.client.client import Client


def test_a_renewal_waits_for_as_long_as_the_lease_may_live(monkeypatch: pytest.MonkeyPatch) -> None:
    renew = Mock(side_effect=[SimpleNamespace(id=1, ttl=ttl) for ttl in (60, 2, 0)])
    monkeypatch.setattr(Client, "keep_alive", renew)
    monkeypatch.setattr(lease, "time", Mock())
    assert run(["lease", "keep-alive", "1", "--command-timeout=3s"]) == 0
    assert [call.kwargs.get("timeout") for call in renew.call_args_list] == [3, 60, 3]
