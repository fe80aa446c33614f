"""Finds the name that a user probably meant."""

from __future__ import annotations

from collections.abc import Iterable
from difflib import get_close_matches


def suggest(typed: str, known: Iterable[str], form: str = "{}") -> str:
    """Returns "; did you mean X?" for the most similar known name, or "". `form` spells X."""
    typed = typed.lower()
    known = list(known)
    swapped = [name for name in known if sorted(name) == sorted(typed)]
    close = swapped or get_close_matches(typed, known, n=1, cutoff=0.6)
    return f"; did you mean {form.format(close[0])}?" if close else ""
