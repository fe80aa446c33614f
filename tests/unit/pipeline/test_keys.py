"""The patterns of --exclude, and how keys are printed."""

from __future__ import annotations

import pytest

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
