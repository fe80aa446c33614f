"""Limits the work that patterns can cause, because a pull request can set them in .kvnode.yml."""

import re
import time
from collections.abc import Callable, Collection
from typing import AnyStr

from kvnode.pipeline.errors import OptionError, PipelineError

_WILDCARDS_MAX = 3  # matching a path takes its length to this power
_PATTERNS_MAX = 500
# The CPU time that matching may take. Real patterns need far less.
_MATCHING_SECONDS = 2.0
_SECONDS_PER_NAME = 0.005


def check_size(patterns: Collection[str], option: str) -> None:
    """Raises OptionError if an option has too many patterns, or one has too many wildcards."""
    if len(patterns) > _PATTERNS_MAX:
        raise OptionError(f"there may be at most {_PATTERNS_MAX} patterns to {option}")
    if any(len(re.findall(r"\*\*(?![^/])|\*", pattern)) > _WILDCARDS_MAX for pattern in patterns):
        raise OptionError(f"a pattern to {option} may have at most {_WILDCARDS_MAX} wildcards")


def with_time_limit[AnyStr: (bytes, str), T](
    match: Callable[[AnyStr], T], what: str
) -> Callable[[AnyStr], T]:
    """Makes `match` raise PipelineError once its calls are too slow. `what` names the patterns."""
    seconds_left = _MATCHING_SECONDS

    def limited(name: AnyStr) -> T:
        nonlocal seconds_left
        begun = time.thread_time()
        result = match(name)
        seconds_left += _SECONDS_PER_NAME - (time.thread_time() - begun)
        if seconds_left < 0:
            raise PipelineError(f"{what} take too long; use fewer wildcards")
        return result

    return limited
