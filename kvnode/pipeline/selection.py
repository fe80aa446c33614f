"""The rule that an option which selects nothing is an error.

A mistyped option causes no other sign. With `--exclude 'secret/**'`, an export would print the
folder secrets/, and a prune would delete it. So each pattern of keys must match, unless it is
optional. This module has the rule's one error, and says which patterns of files it covers.
"""

from kvnode.pipeline.errors import OptionError, one_line

OPTIONAL = "optional:"
"""Before a pattern, it says that the pattern may match nothing."""


def is_required(pattern: str) -> bool:
    """Returns whether a pattern of files must match. *.lock names a kind, which may be absent."""
    return not pattern.lstrip("!/").startswith((OPTIONAL, "*", "?", "["))


def nothing_selected(option: str, explanation: str) -> OptionError:
    """Returns the error for an option, which is given with its value, as in --prefix /shop/."""
    return OptionError(one_line(f"{option} selects nothing: {explanation}"))


def unmatched_pattern(option: str, pattern: str, explanation: str) -> OptionError:
    """Like `nothing_selected`, with the remedy for a pattern that is not mistyped."""
    remedy = f"If it may match nothing, write {OPTIONAL}{pattern}"
    return nothing_selected(f"{option} '{pattern}'", f"{explanation}. {remedy}")
