"""Decides how many keys a plan may delete. Caller: plans."""

from __future__ import annotations

import re
from fractions import Fraction

from kvnode.pipeline.collector import Contents
from kvnode.pipeline.errors import PipelineError

MaxDeletes = int | str | None
"""A number of keys, a share such as "25%", or None for the default."""

_FEW_KEYS = 10


def parse_limit(max_deletes: int | str) -> int | Fraction:
    """Returns a number of keys, or a share of them. Errors: ValueError."""
    match = re.fullmatch(r"([0-9]+)|([0-9]+(?:\.[0-9]+)?)%", str(max_deletes))
    if match and match[1]:
        return int(match[1])
    if match and (share := Fraction(match[2]) / 100) <= 1:
        return share
    raise ValueError("the limit of deletions must be a number of keys, or a share such as 25%")


def check_limit(deleted: int, existing: int, max_deletes: int | str) -> None:
    """Raises PipelineError if deleting so many of the existing keys exceeds the limit."""
    limit = parse_limit(max_deletes)
    if deleted > (limit if isinstance(limit, int) else limit * existing):
        raise _refusal(deleted, existing, f"--max-deletes is {max_deletes}")


def check_prune(
    deleted: int, existing: int, source: Contents, max_deletes: MaxDeletes, allow_empty: bool
) -> None:
    """Raises PipelineError if a prune looks like an accident."""
    is_empty = not source.records.item_count
    if deleted and is_empty and not allow_empty:
        raise PipelineError(f"the source is empty, so all {deleted:,} keys would be deleted; "
                            "if that is intended, add --allow-empty")
    if max_deletes is not None or is_empty:
        return
    if deleted and source.piped:
        raise _refusal(deleted, existing, "a pipe that breaks looks like a shorter source")
    if deleted > (limit := max(existing // 5, min(_FEW_KEYS, existing // 2))):
        raise _refusal(deleted, existing, f"the default limit for so many keys is {limit:,}")


def _refusal(deleted: int, existing: int, reason: str) -> PipelineError:
    return PipelineError(f"{deleted:,} of {existing:,} keys would be deleted, but {reason}; "
                         f"if that is intended, use --max-deletes {deleted}")
