"""What a leader records about one follower, and when it sends that follower more."""

import pytest

from kvnode.raft.progress import PROBE, REPLICATE, SILENT_CHECKS_MAX, SNAPSHOT, Progress

pytestmark = pytest.mark.full


def probing(match: int, next_index: int) -> Progress:
    """Returns a follower whose probe is unanswered. Its window holds 3 messages or 10 bytes."""
    progress = Progress(next_index, window_messages_max=3, window_bytes_max=10)
    progress.maybe_update(match)
    progress.on_append_sent(0, 0)
    return progress


@pytest.fixture
def progress() -> Progress:
    """A follower that has acknowledged entry 5. Entries 6 and 7 are in flight, with 4 bytes."""
    progress = probing(5, 9)
    progress.become_replicate()
    progress.on_append_sent(2, 4)
    assert str(progress) == "replicate match=5 next=8 window=1/4B"
    return progress


def test_the_window_is_limited_in_bytes(progress: Progress) -> None:
    progress.on_append_sent(1, 5)
    assert not progress.paused
    progress.on_append_sent(1, 1)
    progress.free_window(7)
    assert str(progress) == "replicate match=5 next=10 window=2/6B"
    progress.free_window(9)
    assert not progress.window
    progress.on_append_sent(2, 10)
    assert progress.paused
    assert progress.maybe_update(10)  # only a part of that message
    progress.free_window(10)
    assert progress.paused


def test_match_never_decreases(progress: Progress) -> None:
    assert not progress.maybe_update(4) and not progress.maybe_update(5)
    assert progress.match == 5


def test_an_acknowledgement_ends_the_wait_for_a_probe() -> None:
    progress = probing(5, 9)
    assert progress.maybe_update(6) and not progress.paused


@pytest.mark.parametrize(("rejected", "state"), [(4, REPLICATE), (5, REPLICATE), (6, PROBE)])
def test_a_rejection_of_an_acknowledged_entry_is_stale(
    progress: Progress, rejected: int, state: str
) -> None:
    assert progress.maybe_decrease(rejected, probe_at=5) == (state == PROBE)
    assert progress.state == state


@pytest.mark.parametrize(("probe_at", "next_index"), [(0, 6), (5, 6), (6, 7), (7, 8), (20, 8)])
def test_the_next_probe_lies_between_match_and_the_rejected_one(
    probe_at: int, next_index: int
) -> None:
    progress = probing(5, 9)
    assert not progress.maybe_decrease(7, probe_at)
    assert str(progress) == "probe match=5 next=9 paused"
    assert progress.maybe_decrease(8, probe_at)
    assert str(progress) == f"probe match=5 next={next_index}"


def test_a_commit_index_is_sent_only_for_entries_that_were_sent(progress: Progress) -> None:
    progress.on_commit_sent(6)
    assert not progress.lacks_commit(6) and progress.lacks_commit(9)
    progress.on_commit_sent(7)
    assert not progress.lacks_commit(9)


@pytest.mark.parametrize(("sent", "remembered"), [(4, 4), (8, 5)])
def test_a_commit_index_above_a_probe_may_have_been_lost(
    progress: Progress, sent: int, remembered: int
) -> None:
    rejecting = probing(5, 9)
    progress.on_commit_sent(sent)
    rejecting.on_commit_sent(sent)
    progress.become_probe()
    rejecting.maybe_decrease(8, probe_at=5)
    assert progress.sent_commit == rejecting.sent_commit == remembered


def test_a_heartbeat_response_repeats_a_probe_every_time() -> None:
    progress = probing(5, 6)
    for _ in range(2):
        assert progress.start_loss_check(now=1, last_index=5) and not progress.paused
        progress.on_append_sent(0, 0)


def test_losses_are_sought_only_among_entries_in_flight(progress: Progress) -> None:
    assert progress.start_loss_check(now=1, last_index=9)
    progress.maybe_update(7)
    assert not progress.start_loss_check(now=2, last_index=9)


@pytest.mark.parametrize(("delivered", "next_index"), [(True, 21), (False, 6)])
def test_the_log_is_kept_from_the_end_of_a_snapshot(
    progress: Progress, delivered: bool, next_index: int
) -> None:
    assert progress.keep_from() == 6
    progress.become_snapshot()
    progress.on_snapshot_sent(20)
    assert progress.keep_from() == 21
    progress.on_snapshot_ended(delivered)
    assert str(progress) == f"probe match=5 next={next_index} paused"
    assert progress.keep_from() == 6


def test_a_new_follower_needs_the_whole_log() -> None:
    progress = probing(0, 9)
    assert progress.keep_from() == 1
    progress.become_snapshot()
    progress.on_snapshot_sent(20)
    progress.on_snapshot_ended(delivered=False)
    assert progress.next == 1


def test_only_an_unbroken_silence_stops_the_pipeline(progress: Progress) -> None:
    for _ in range(2):
        progress.on_response(0)
        for _ in range(SILENT_CHECKS_MAX):  # the first of these checks has a response
            progress.on_quorum_check()
        assert progress.state == REPLICATE
    progress.on_quorum_check()
    assert progress.state == PROBE
    progress.become_snapshot()
    progress.on_quorum_check()
    assert progress.state == SNAPSHOT
