"""The patterns of --exclude, and how keys are printed."""

from fnmatch import fnmatchcase
from itertools import count

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.pipeline import PipelineError
from kvnode.pipeline.keys import Exclusions, printable

NAMES = ["team", "team/a", "team/b/c.lock", "team2/a", "c.lock", "abc.lock"]


@pytest.mark.parametrize(
    ("pattern", "matched"),
    [
        ("team/**", "team/a team/b/c.lock"),
        ("team/", "team/a team/b/c.lock"),
        ("/app/team/*", "team/a team/b/c.lock"),
        ("team", "team team/a team/b/c.lock"),
        ("*.lock", "team/b/c.lock c.lock abc.lock"),
        ("**/c.lock", "team/b/c.lock c.lock"),
        ("team/**/a", "team/a"),
        ("t.am", ""),
    ],
)
def test_patterns(pattern: str, matched: str) -> None:
    exclusions = Exclusions(b"/app/", pattern)
    assert [name for name in NAMES if f"/app/{name}".encode() in exclusions] == matched.split()


@given(st.text("ab*", min_size=1, max_size=6), st.text("ab", max_size=6))
def test_a_wildcard_matches_as_in_a_shell(pattern: str, key: str) -> None:
    assert (key.encode() in Exclusions(b"", pattern)) == fnmatchcase(key, pattern)


def test_a_long_key_causes_no_backtracking() -> None:
    """A regular expression would need years."""
    assert b"a" * 1_000_000 not in Exclusions(b"", "*a*a*b")


def test_the_time_for_matching_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("time.thread_time", count().__next__)  # each match takes a second
    exclusions = Exclusions(b"", "*b")
    with pytest.raises(PipelineError, match="take too long"):
        assert not any(b"a" in exclusions for _ in range(10))


def test_a_pattern_may_repeat_a_prefix_without_a_leading_slash() -> None:
    exclusions = Exclusions(b"app/", "app/team/**")
    assert b"app/team/a" in exclusions and b"app/app/team/a" in exclusions
    assert b"app/other" not in exclusions


@pytest.mark.parametrize("pattern", ["", "team?/**", "team[12]", "{a", "./team", " team", "!a"])
def test_a_pattern_that_would_protect_nothing_is_refused(pattern: str) -> None:
    with pytest.raises(PipelineError, match="cannot match"):
        Exclusions(b"/app/", [pattern])


def test_a_key_cannot_control_the_terminal() -> None:
    assert printable("ä\x1b[2J\n\\".encode() + b"\xff") == r"ä\x1b[2J\n\\\xff"
