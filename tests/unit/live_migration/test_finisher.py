"""The finisher fences etcd only if all are ready, and claims no outcome that it has not seen."""

from dataclasses import replace
from itertools import count
from unittest.mock import Mock

import pytest

from kvnode.base.errors import (
    CallerError,
    UnavailableError,
    UncertainError,
)
from kvnode.base.files.safe_paths import closing_fd
from kvnode.base.wire import protos
from kvnode.live_migration import finisher
from kvnode.live_migration.directory import (
    StageRecord,
)
from kvnode.live_migration.messages import Answer
from kvnode.live_migration.protocol import Fence, Go, Stage, Vote
from kvnode.server.bootstrap.data_directory import open_data_dir
from tests.unit.live_migration.rig import ALARM, Rig

pytestmark = pytest.mark.full

CHECK_NUMBER = 7


@pytest.fixture
def client(rig: Rig) -> Mock:
    status = Mock(header=Mock(cluster_id=rig.setup.cluster), version="3.7.1", raft_index=rig.index)
    return Mock(status=lambda: status, call=Mock(return_value=b""))


@pytest.fixture
def running(rig: Rig, client: Mock, monkeypatch: pytest.MonkeyPatch) -> finisher.Finisher:
    """Its clock advances by a second whenever it is read."""
    monkeypatch.setattr(finisher, "time", Mock(monotonic=count().__next__))
    monkeypatch.setattr(
        finisher, "secrets", Mock(randbits=lambda _: CHECK_NUMBER, randbelow=lambda _: 0)
    )
    monkeypatch.setattr(finisher, "Sender", lambda _: Mock(send=rig.log, error=""))
    return finisher.Finisher(rig.directory, client)


def test_a_lagging_etcd_is_refused(running: finisher.Finisher, rig: Rig, client: Mock) -> None:
    client.status().raft_index += 1
    with pytest.raises(CallerError, match="lags behind its cluster"):
        running.catch_up()
    rig.log(b"")
    running.catch_up()


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"obstacle": "test"}, "n3 can't cut over: test"),
        ({"origin": "other"}, "different snapshots"),
        ({"number": CHECK_NUMBER - 1}, "no migrator has caught up on n3"),
    ],
)
def test_the_readiness_check_needs_every_migrator(
    running: finisher.Finisher, rig: Rig, client: Mock, change: dict[str, object], reason: str
) -> None:
    answers = [Answer(CHECK_NUMBER, member, "origin", True, "") for member in (1, 2, 3)]
    client.call = lambda *_: rig.log(*answers)
    running.wait_until_ready(1)
    answers[-1] = replace(answers[-1], **change)
    with pytest.raises(CallerError, match=reason):
        running.wait_until_ready(1)


def test_a_missing_vote_aborts_the_attempt(running: finisher.Finisher, rig: Rig) -> None:
    rig.log(Fence(ALARM))
    rig.log(*(Vote(rig.index, member, 0, "") for member in (1, 2)))
    assert running.decide().why_aborted == "n3 did not reach the fence in time"


def test_it_does_not_decide_the_attempt_of_another(running: finisher.Finisher, rig: Rig) -> None:
    rig.vote(ALARM + 1)
    with pytest.raises(UncertainError, match="has not logged it"):
        running.decide()


def test_a_failed_fence_may_be_raised(running: finisher.Finisher, client: Mock) -> None:
    client.call.side_effect = UnavailableError("no leader")
    with pytest.raises(UncertainError, match=r"unknown \(no leader"):
        running.decide()


def test_after_a_go_it_is_too_late(running: finisher.Finisher, rig: Rig, client: Mock) -> None:
    running.abort()
    rig.log(Go(rig.vote().fence))
    for action in running.abort, lambda: finisher.Finisher(rig.directory, client):
        with pytest.raises(CallerError, match="already decided"):
            action()


def test_a_go_counts_even_if_the_local_wal_lacks_it(rig: Rig, client: Mock) -> None:
    rig.directory.write(StageRecord(Stage.GO, rig.vote().fence))
    with pytest.raises(CallerError, match="already decided"):
        finisher.Finisher(rig.directory, client)


def test_success_needs_a_response_of_the_migrated_cluster(
    rig: Rig, client: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    def why_not(cluster: int = rig.setup.cluster) -> str:
        header = protos.ResponseHeader.encode(cluster_id=cluster)
        client.call.return_value = protos.UpgradeStatusResponse.encode(header=header)
        return finisher.wait_for_kvnode(rig.directory, client)

    monkeypatch.setattr(finisher, "SERVE_SECONDS", 0)
    assert "has not cut over" in why_not()
    rig.directory.release_member(rig.wal.stat())
    assert "has not started" in why_not()
    with closing_fd(open_data_dir(rig.options.data_dir)):
        assert why_not() == ""
        assert "another cluster" in why_not(cluster=8)
        client.call.side_effect = UnavailableError("no leader")
        assert why_not() == "no leader"


def test_an_abort_that_is_not_logged_is_unknown(running: finisher.Finisher, rig: Rig) -> None:
    rig.log(Fence(ALARM))
    running._sender.send = Mock()
    with pytest.raises(UncertainError, match="has not logged it"):
        running.abort()
    running._sender.send = rig.log
    running.abort()
