"""Finds the lines or JSON fields in which two values differ, and the parts of long lines that do.

The work is bounded, because a pull request chooses the values.
"""

import re
from collections.abc import Iterator
from difflib import Match, SequenceMatcher, unified_diff
from itertools import islice

from kvnode.cli.pipeline.field_diff import changed_fields
from kvnode.client.recipes.key_codec import needed_metadata
from kvnode.pipeline import Change
from kvnode.pipeline.keys import KeyPatterns, common_length, printable

Line = tuple[str, str]
"""A sign and a text. The sign is "-" for the old value, "+" for the new one, or a space."""
ShownKeys = KeyPatterns | None
"""The keys whose values may be printed, or None if the user has asked for no values."""

GAP: Line = (" ", "...")
_DIFF_PAIRS_MAX = 250_000  # of lines; in the worst case, difflib takes cubic time
_WORD = re.compile(r"\w{1,32}\W{0,8}|\W")
_WORD_PAIRS_MAX = 500_000  # of equal words; a search visits each pair
_SEARCHES_MAX = 30
_CONTEXT_CHARACTERS = 30


def _changes_type(change: Change) -> bool:
    """A new checksum, or quotes that were not recorded before, are no change of type."""
    old, new = change.previous, change.value
    if old is None or new is None or change.metadata == change.previous_metadata:
        return False
    return needed_metadata(change.metadata, new) != needed_metadata(change.previous_metadata, old)


def value_lines(change: Change, shown: ShownKeys) -> Iterator[Line]:
    """Yields the lines that differ, and a few around them. Quotes and escapes reveal spaces.

    For two values that are each one line of JSON, it yields the fields that differ instead.
    """
    if shown is None:
        return
    if change.key not in shown:
        yield " ", "(masked)"
        return
    if _changes_type(change):
        yield " ", "(its type, or its place in the document, changes)"
    if (
        change.previous
        and change.value
        and (fields := changed_fields(change.previous, change.value))
    ):
        yield from fields
        return
    old, new = _quoted_lines(change.previous), _quoted_lines(change.value)
    if len(old) * len(new) > _DIFF_PAIRS_MAX:
        same = common_length(old, new)
        old, new = old[same:], new[same:]
        while old and new and old[-1] == new[-1]:
            del old[-1], new[-1]
        if len(old) * len(new) > _DIFF_PAIRS_MAX:
            yield from (("-", line) for line in old)
            yield from (("+", line) for line in new)
            return
    for line in islice(unified_diff(old, new), 3, None):  # after the names and the first position
        yield GAP if line.startswith("@") else (line[0], line[1:])


def _quoted_lines(value: bytes | None) -> list[str]:
    if value is None:
        return []
    return [f'"{printable(line)}"' for line in value.splitlines(keepends=True) or [b""]]


def without_middle(text: str, end_characters: int, what: str = "characters not shown") -> str:
    """Keeps so many characters at each end of a long text, and says how many were between."""
    note = f" ...({len(text) - 2 * end_characters:,} {what})... "
    return min(text, text[:end_characters] + note + text[-end_characters:], key=len)


def shorten_unchanged(text: str) -> str:
    """Keeps only the ends of a text that both values have."""
    return without_middle(text, _CONTEXT_CHARACTERS, "unchanged characters")


def differing_parts(old: str, new: str) -> tuple[str, str]:
    """Returns both texts, with the long parts that they share shortened. All differences stay."""
    start = old[: common_length(old, new)]
    old, new = old.removeprefix(start), new.removeprefix(start)
    end = old[len(old) - common_length(old[::-1], new[::-1]) :]
    old_words = _WORD.findall(old.removesuffix(end))
    new_words = _WORD.findall(new.removesuffix(end))
    for old_at, new_at, count in sorted(_shared_runs(old_words, new_words), reverse=True):
        short = shorten_unchanged("".join(old_words[old_at : old_at + count]))
        old_words[old_at : old_at + count] = new_words[new_at : new_at + count] = [short]
    start, end = shorten_unchanged(start), shorten_unchanged(end)
    return "".join([start, *old_words, end]), "".join([start, *new_words, end])


def _shared_runs(old: list[str], new: list[str]) -> Iterator[Match]:
    """Yields the longest runs of words that both have. `get_matching_blocks` has no bound."""
    matcher = SequenceMatcher(None, old, new)
    places = matcher.b2j  # type: ignore[attr-defined]
    if sum(len(places.get(word, ())) for word in old) > _WORD_PAIRS_MAX:
        return
    spans = [(0, len(old), 0, len(new))]  # it grows during the loop
    for old_start, old_end, new_start, new_end in islice(spans, _SEARCHES_MAX):
        run = matcher.find_longest_match(old_start, old_end, new_start, new_end)
        if run.size:
            yield run
            spans.append((old_start, run.a, new_start, run.b))
            spans.append((run.a + run.size, old_end, run.b + run.size, new_end))
