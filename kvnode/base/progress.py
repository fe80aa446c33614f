"""The function through which long work reports its progress."""

from __future__ import annotations

from collections.abc import Callable

Progress = Callable[[str, int, int | None], None]
"""Receives the name of a stage, the work that is done, and the total if it is known."""


def no_progress(stage: str, done: int, total: int | None) -> None:
    """Reports nothing."""
