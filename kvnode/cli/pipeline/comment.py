"""Writes a plan in Markdown that fits into the comment of a pull request.

A reviewer approves what the comment shows, but the pull request's author chooses the keys and
values. A comment has a limited size. So long or numerous values must not push a harmful change out
of sight unnoticed.

Invariants:
  1. All text from the source or the store is in one code block, where links, HTML and mentions have
     no effect. It can't end that block, because it never starts a line.
  2. A value loses its unchanged text first. Wherever a difference may be left out, the comment says
     "not shown".
  3. The options are never cut, because a pattern to exclude hides changes.
"""

import textwrap
from collections.abc import Iterator
from itertools import groupby
from typing import Any

from kvnode.cli.fault import Fault
from kvnode.cli.pipeline.plan_text import (
    SIGNS,
    note_lines,
    option_lines,
    overriding_nothing_lines,
    overwritten_lines,
    plan_text,
    remarked_changes,
)
from kvnode.cli.pipeline.value_diff import (
    GAP,
    Line,
    ShownKeys,
    differing_parts,
    shorten_unchanged,
    value_lines,
    without_middle,
)
from kvnode.pipeline import Plan
from kvnode.pipeline.keys import printable

_COMMENT_BYTES = 60_000  # GitHub refuses a comment of more than 65,536 characters
_OPTIONS_BYTES_MAX = _COMMENT_BYTES // 2
_OPTION_COLUMNS = 120  # a code block does not wrap its lines
_WARNINGS_MAX = 10
_OVERWRITTEN_MAX = 30
_NAME_CHARACTERS_MAX = 600  # of a key or a warning
# Beyond these two, a value's unchanged text is left out.
_LONG_LINE_CHARACTERS = 300
_LONG_VALUE_LINES = 40
# Beyond these two, its differences are left out as well.
_LINE_CHARACTERS_MAX = 2_000
_VALUE_BYTES_MAX = 5_000  # for the old value, and again for the new one


def comment_lines(plan: Plan, shown: ShownKeys, options: dict[str, Any]) -> Iterator[str]:
    """Yields the comment's text, in pieces of whole lines without the last newline.

    Errors: Fault if the options don't fit.
    """
    lines = _wrapped_options(options)
    yield f"**{plan_text(plan)}**"
    truncator = _Truncator()
    skipped = (f"skipped {problem}" for problem in plan.skipped[:_WARNINGS_MAX])
    warnings = [*plan.warnings[-_WARNINGS_MAX:], *skipped][:_WARNINGS_MAX]
    overwritten = overwritten_lines(plan.overwritten(), _OVERWRITTEN_MAX)
    remarks = [truncator.name(line) for line in (*overwritten, *note_lines(plan, _WARNINGS_MAX))]
    unused = overriding_nothing_lines(plan.overriding_nothing, _OVERWRITTEN_MAX)
    remarks += [f"! {line}" for line in unused]
    remarks += [f"! Warning: {truncator.name(text)}" for text in warnings]
    if more := len(plan.warnings) + len(plan.skipped) - len(warnings):
        remarks.append(f"! ... and {more:,} more warnings")
    size = len("\n".join([*lines, *remarks]).encode())
    unlisted = plan.summary.total
    for entry in _entries(plan, shown, truncator):
        size += len(entry.encode()) + 1
        if size > _COMMENT_BYTES:
            break
        lines.append(entry)
        unlisted -= 1
    lines += remarks
    if lines:
        yield from ("", "```diff", *lines, "```")
    advice = "Without `-w markdown`, `kvnode diff` lists all."
    if unlisted:
        yield f"\n**{unlisted:,} more not shown.** {advice}"
    elif truncator.has_cut:  # a note in a long line is easy to miss
        yield f"\n**Parts of these changes are not shown.** {advice}"


def _wrapped_options(options: dict[str, Any]) -> list[str]:
    whole = [*option_lines(options)]
    if sum(len(line.encode()) for line in whole) > _OPTIONS_BYTES_MAX:
        raise Fault(
            f"the options are too long for a comment, which has {_OPTIONS_BYTES_MAX:,} bytes for "
            "them; use fewer or shorter patterns, or leave out `-w markdown`"
        )
    wrapper = textwrap.TextWrapper(
        _OPTION_COLUMNS, subsequent_indent="#   ", break_on_hyphens=False
    )
    return [part for line in whole for part in wrapper.wrap(line)]


def _entries(plan: Plan, shown: ShownKeys, truncator: _Truncator) -> Iterator[str]:
    """Yields the text of each change. New keys come last, so that they can't hide a deletion."""
    for action in ("deleted", "changed", "added"):
        for change, remark in remarked_changes(plan, only=action):
            key = truncator.name(printable(change.key))
            values = truncator.value(_condensed([*value_lines(change, shown)]))
            yield "\n".join([f"{SIGNS[action]} {key}{remark}", *values])


def _condensed(lines: list[Line]) -> Iterator[Line]:
    """Leaves out the unchanged text of a long value."""
    has_many_lines = len(lines) > _LONG_VALUE_LINES
    context_bytes = sum(
        len(_as_text(sign, _short_context(text)).encode()) for sign, text in lines if sign == " "
    )
    for is_unchanged, group in groupby(lines, lambda line: line[0] == " "):
        block = list(group)
        has_long_line = any(len(text) > _LONG_LINE_CHARACTERS for _, text in block)
        if is_unchanged and context_bytes > _VALUE_BYTES_MAX:
            yield GAP
        elif is_unchanged:  # these lines tell in which section of a file a change is
            yield from ((sign, _short_context(text)) for sign, text in block)
        elif has_many_lines or has_long_line:
            old = "\n".join(text for sign, text in block if sign == "-")
            new = "\n".join(text for sign, text in block if sign == "+")
            for sign, part in zip("-+", differing_parts(old, new), strict=True):
                yield from ((sign, text) for text in part.splitlines())
        else:
            yield from block


def _short_context(text: str) -> str:
    return shorten_unchanged(text) if len(text) > _LONG_LINE_CHARACTERS else text


def _as_text(sign: str, text: str) -> str:
    return f"    {sign} {text}"


class _Truncator:
    """Makes all cuts that may hide a difference, and remembers whether it has made any."""

    def __init__(self) -> None:
        self.has_cut = False

    def name(self, text: str) -> str:
        """Returns what fits of a key or a warning."""
        return self._shorten(text, _NAME_CHARACTERS_MAX)

    def value(self, lines: Iterator[Line]) -> list[str]:
        """Returns the lines that fit. Each sign has its own room, so old lines hide no new ones."""
        room = dict.fromkeys("-+ ", _VALUE_BYTES_MAX)
        kept = []
        lacks_lines = False
        for sign, text in lines:
            if room[sign] > 0:
                line = _as_text(sign, self._shorten(text, _LINE_CHARACTERS_MAX))
                room[sign] -= len(line.encode())
                kept.append(line)
            else:
                lacks_lines = True
                if room["-"] <= 0 and room["+"] <= 0:
                    break
        if lacks_lines:
            self.has_cut = True
            kept.append("    ... more lines not shown; run `kvnode diff` without `-w markdown`")
        return kept

    def _shorten(self, text: str, characters_max: int) -> str:
        short = without_middle(text, characters_max // 2)
        self.has_cut |= len(short) < len(text)
        return short
