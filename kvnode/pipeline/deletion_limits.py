"""Decides how many keys a plan may delete.

A prune deletes the keys that its source lacks. With a wrong folder or a pipe that broke, that can
be nearly all of them. So a large prune is refused until the user allows it with --max-deletes.
Each deleted key counts toward a limit that the user gives. The default lets ordinary edits pass.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from fractions import Fraction
from typing import NamedTuple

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


def is_slightly_shorter(lost: int, list_keys: int) -> bool:
    """Returns whether a list that had `list_keys` may lose so many, beyond the default limit."""
    return lost <= max(_FEW_KEYS, list_keys // 5)


class Deletions(NamedTuple):
    """A plan deletes `total` of `existing` keys. `losses` of them count toward the default."""

    total: int
    losses: int
    existing: int


@dataclass(frozen=True)
class Limits:
    """What restricts the deletions of one plan, apart from the arguments of `Plan.apply`.

    of_environment: the limit in .kvnode.yml. A flag can't raise it.
    has_default: whether the default limit applies if no other does.
    is_piped, is_empty: the source came through a pipe, or has no key.
    empty_needs_limit: whether --allow-empty alone confirms nothing. A nightly job always has it.
    existing: the number of keys that a share refers to, if not that of the compared ones.
    """

    of_environment: MaxDeletes = None
    has_default: bool = True
    is_piped: bool = False
    is_empty: bool = False
    empty_needs_limit: bool = True
    existing: int | None = None

    def check(self, deletions: Deletions, given: MaxDeletes, allow_empty: bool) -> None:
        """Raises PipelineError if the deletions exceed a limit, or look like an accident."""
        total, losses, existing = deletions
        existing = existing if self.existing is None else self.existing
        own = self.of_environment
        is_limited = given is not None or own is not None
        if losses and self.has_default:
            if self.is_empty:
                _check_empty_source(total, allow_empty, self.empty_needs_limit and not is_limited)
            elif self.is_piped and not is_limited:
                raise _refusal(total, existing, "a pipe that breaks looks like a shorter source")
            elif losses > (limit := _default_limit(existing)) and not is_limited:
                reason = f"the default limit for this many keys is {limit:,}"
                raise _refusal(total, existing, reason)
        if own is not None and _exceeds(total, existing, own):
            raise PipelineError(
                f"{total:,} of {existing:,} keys would be deleted, but the environment has "
                f"`max-deletes: {own}`; if that is intended, raise it to {total} in .kvnode.yml"
            )
        if given is not None and _exceeds(total, existing, given):
            raise _refusal(total, existing, f"--max-deletes is {given}")


def _check_empty_source(deleted: int, allow_empty: bool, needs_limit: bool) -> None:
    """Raises PipelineError unless a source without keys may delete all keys of its prefix."""
    missing = [] if allow_empty else ["--allow-empty"]
    if needs_limit:
        missing.append(f"--max-deletes {deleted}")
    if missing:
        raise PipelineError(
            f"the source is empty, so all {deleted:,} keys would be deleted; "
            f"if that is intended, add {' and '.join(missing)}"
        )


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
