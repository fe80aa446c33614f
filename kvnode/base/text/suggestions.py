"""Finds the name that a user probably meant. No suggestion is better than an unrelated one."""

from collections import Counter
from collections.abc import Iterable

_SHORTEST = 3  # any two shorter words are similar
_CHARACTERS_PER_TYPO = 5
_ENDING_SHARE_MIN = 0.2  # of the name: verify is no hint at discovery-insecure-skip-tls-verify


def suggest(typed: str, known: Iterable[str], form: str = "{}") -> str:
    """Returns "; did you mean X?", or "". `form` spells X.

    X is the known name that `typed` misspells, or else one that it shortens or extends.
    """
    typed = typed.lower().replace("_", "-")
    names = {name.lower(): name for name in known}
    close = [name for name in names if _is_typo(typed, name)]
    close = close or [name for name in names if _is_part(typed, name)]
    if not close:
        return ""
    # Among equals, the one that keeps the typed letters wins: elec is elect rather than exec.
    best = min(close, key=lambda name: (_count_typos(typed, name), _count_lost(typed, name)))
    return f"; did you mean {form.format(names[best])}?"


def _is_typo(typed: str, name: str) -> bool:
    longer = max(len(typed), len(name))
    allowed = max(1, longer // _CHARACTERS_PER_TYPO) if longer >= _SHORTEST else 0
    return abs(len(typed) - len(name)) <= allowed and _count_typos(typed, name) <= allowed


def _is_part(typed: str, name: str) -> bool:
    """As in dry for dry-run, value-only for print-value-only, or cert-file for cert."""
    if len(typed) < _SHORTEST or name == f"no-{typed}":
        return False
    is_ending = name.endswith(f"-{typed}") and len(typed) >= _ENDING_SHARE_MIN * len(name)
    return name.startswith(typed) or is_ending or typed.startswith(f"{name}-")


def _count_lost(typed: str, name: str) -> int:
    return (Counter(typed) - Counter(name)).total()


def _count_typos(typed: str, name: str) -> int:
    """Counts the characters that are missing, extra, wrong, or swapped with their neighbour."""
    # counts[i][j] is the result for typed[:i] and name[:j].
    counts = [[i + j for j in range(len(name) + 1)] for i in range(len(typed) + 1)]
    for i, got in enumerate(typed, 1):
        for j, wanted in enumerate(name, 1):
            ways = [
                counts[i][j - 1] + 1,
                counts[i - 1][j] + 1,
                counts[i - 1][j - 1] + (got != wanted),
            ]
            if i > 1 and j > 1 and (typed[i - 2], got) == (wanted, name[j - 2]):
                ways.append(counts[i - 2][j - 2] + 1)
            counts[i][j] = min(ways)
    return counts[-1][-1]
