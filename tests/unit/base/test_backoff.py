"""The back-off's growth and its jitter."""

from kvnode.base.backoff import Backoff
from kvnode.client.links import native_link


def test_the_limit_doubles_up_to_the_longest() -> None:
    assert [Backoff(1, 5).limit(step) for step in (0, 1, 2, 3, 10**6)] == [1, 2, 4, 5, 5]


def test_the_longest_pause_has_jitter_too() -> None:
    assert [Backoff(1, 8).pause(99, jitter) for jitter in (0, 0.5, 1)] == [8, 6, 4]


def test_the_native_client_pauses_as_long_as_the_protocol_asks() -> None:
    assert native_link.BACKOFF.pause(0, jitter=1) >= 0.020
