"""Decides how many keys a plan may delete.

A prune deletes the keys that its source lacks. With a wrong folder or a pipe that broke, that can
be nearly all of them. So a large prune is refused until the user allows it with --max-deletes.
"""

from __future__ import annotations

import re
from fractions import Fraction

from kvnode.pipeline.errors import PipelineError

MaxDeletes = int | str | None
"""A number of keys, a share such as "25%", or None for the default."""

_FEW_KEYS = 10


def parse_limit(max_deletes: int | str) -> int | Fraction:
    """Returns a number of keys, or a share of them. Errors: ValueError."""
    text = str(max_deletes)
    if re.fullmatch(r"[0-9]+", text):
        return int(text)
    if re.fullmatch(r"[0-9]+(\.[0-9]+)?%", text):
        share = Fraction(text.removesuffix("%")) / 100
        if share <= 1:
            return share
    raise ValueError("the limit of deletions must be a number of keys, or a share such as 25%")


def check_limit(deleted: int, existing: int, max_deletes: int | str) -> None:
    """Raises PipelineError if deleting so many of the existing keys exceeds the limit."""
    if _exceeds(deleted, existing, max_deletes):
        raise _refusal(deleted, existing, f"--max-deletes is {max_deletes}")


def check_environment_limit(deleted: int, existing: int, max_deletes: int | str) -> None:
    """Like `check_limit`, for the limit in .kvnode.yml. A flag can't raise that one."""
    if _exceeds(deleted, existing, max_deletes):
        raise PipelineError(
            f"{deleted:,} of {existing:,} keys would be deleted, but the environment has "
            f"`max-deletes: {max_deletes}`; if that is intended, raise it to {deleted} "
            "in .kvnode.yml"
        )


def check_empty_source(deleted: int, allow_empty: bool, needs_limit: bool) -> None:
    """Raises PipelineError unless a source without keys may delete all keys of its prefix."""
    missing = [] if allow_empty else ["--allow-empty"]
    if needs_limit:
        missing.append(f"--max-deletes {deleted}")
    if missing:
        raise PipelineError(
            f"the source is empty, so all {deleted:,} keys would be deleted; "
            f"if that is intended, add {' and '.join(missing)}"
        )


def check_default_limit(deleted: int, existing: int, is_piped: bool) -> None:
    """Raises PipelineError if a prune without a limit of its own looks like an accident."""
    if is_piped:
        raise _refusal(deleted, existing, "a pipe that breaks looks like a shorter source")
    limit = _default_limit(existing)
    if deleted > limit:
        raise _refusal(deleted, existing, f"the default limit for this many keys is {limit:,}")


def _exceeds(deleted: int, existing: int, max_deletes: int | str) -> bool:
    limit = parse_limit(max_deletes)
    return deleted > (limit if isinstance(limit, int) else limit * existing)


def _default_limit(existing: int) -> int:
    """Returns a fifth of the keys. That would be too strict for a small prefix, which gets more.

    existing keys    1    6    20    50    100    1,000
    limit            0    3    10    10     20      200
    """
    for_small_prefix = min(_FEW_KEYS, existing // 2)
    return max(existing // 5, for_small_prefix)


def _refusal(deleted: int, existing: int, reason: str) -> PipelineError:
    return PipelineError(
        f"{deleted:,} of {existing:,} keys would be deleted, but {reason}; "
        f"if that is intended, use --max-deletes {deleted}"
    )
