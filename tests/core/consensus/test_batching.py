"""Consensus holds back work for a short time only, and never work that a client waits for."""

from __future__ import annotations

import math

import pytest

from kvnode._core.consensus.batching import Batching

COMMITTED, NOW = 7, 100.0


def test_followers_wait_two_milliseconds_at_most() -> None:
    batching = Batching()
    assert batching.holds_followers(COMMITTED, NOW)
    assert batching.end_turn(True, False, COMMITTED, NOW) == pytest.approx(0.002)
    assert batching.holds_followers(COMMITTED, NOW + 0.001)
    assert batching.end_turn(True, False, COMMITTED, NOW + 0.001) == pytest.approx(0.001)
    assert not batching.holds_followers(COMMITTED, NOW + 0.002)


def test_the_applier_waits_ten_milliseconds_at_most() -> None:
    batching = Batching()
    assert batching.end_turn(False, True, COMMITTED, NOW) == pytest.approx(0.010)
    assert batching.holds_applier(NOW + 0.009)
    assert batching.end_turn(False, True, COMMITTED, NOW + 0.009) == pytest.approx(0.001)
    assert not batching.holds_applier(NOW + 0.010)


def test_a_deadline_ends_when_the_work_is_sent() -> None:
    batching = Batching()
    batching.end_turn(True, True, COMMITTED, NOW)
    assert batching.end_turn(False, False, COMMITTED, NOW) == math.inf
    assert batching.holds_followers(COMMITTED, NOW + 1)
    assert batching.holds_applier(NOW + 1)


@pytest.mark.parametrize(("awaited", "held"), [(7, False), (6, False), (8, True), (5, True)])
def test_a_follower_gets_the_commit_of_its_own_proposal_at_once(awaited: int, held: bool) -> None:
    batching = Batching()
    batching.end_turn(False, False, 5, NOW)
    batching.awaited_index = awaited
    assert batching.holds_followers(COMMITTED, NOW) is held


def test_only_entries_in_quick_succession_are_held() -> None:
    batching = Batching()
    held = [batching.holds_entry(NOW + ms / 1000) for ms in (0, 1, 1.9, 2.1, 3, 10, 20)]
    assert held == [False, True, True, False, True, False, False]


def test_no_entry_is_held_while_a_follower_has_clients() -> None:
    batching = Batching()
    batching.on_follower_request(NOW)
    assert not any(batching.holds_entry(NOW + ms / 1000) for ms in range(10))
    assert not batching.holds_applier(NOW + 0.9)
    assert batching.holds_applier(NOW + 1)
