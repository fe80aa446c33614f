"""Checks that a prefix or a pattern selects keys, and otherwise suggests what was meant.

A hint such as "/shop/ has 3" needs a count. The user may lack the permission to count there. The
hint is then omitted, and the command continues.
"""

import warnings
from collections.abc import Collection
from contextlib import suppress

from kvnode.base.codes import Code
from kvnode.base.errors import RequestError
from kvnode.base.text.times import When
from kvnode.client.client import Client
from kvnode.client.messages import prefix_range
from kvnode.pipeline.errors import OptionError
from kvnode.pipeline.keys import KeyPatterns, printable
from kvnode.pipeline.recorded_past import RecordedPast
from kvnode.pipeline.selection import nothing_selected, unmatched_pattern
from kvnode.pipeline.store_reader import AnyReader, despite_compactions, open_reader

_TAKES_KEYS = "it takes keys below the prefix, and not files"


def maybe_count(store: Client | RecordedPast, prefix: bytes, revision: int = 0) -> int | None:
    """Returns the number of keys, or None for a backup archive and if the cluster refuses."""
    if isinstance(store, Client):
        with suppress(RequestError):
            return store.range(*prefix_range(prefix), revision=revision, count_only=True).count
    return None


def require_matches(
    patterns: KeyPatterns, store: Client | RecordedPast, revision: When = 0
) -> None:
    """Raises OptionError if a required pattern matches no key that was noted, and no stored one.

    Errors: also those of reading the store.
    """
    note_stored_matches(patterns, store, revision)
    refuse_unmatched(patterns)


def note_stored_matches(
    patterns: KeyPatterns, store: Client | RecordedPast, revision: When = 0
) -> None:
    """Searches the store for a key of each pattern that lacks one. Errors: those of reading it."""

    def search() -> None:
        reader = open_reader(store, patterns.prefix, revision, keys_only=True)
        for pattern in [*patterns.unmatched]:
            if _may_match(patterns, pattern, reader):
                patterns.note_pattern(pattern)

    if patterns.unmatched:
        despite_compactions(search, revision)


def refuse_unmatched(
    patterns: KeyPatterns, option: str = "--exclude", from_file: Collection[bytes] = ()
) -> None:
    """Raises OptionError if a required pattern has no key. `from_file` are those of .kvnode.yml."""
    for pattern in patterns.unmatched:
        where = f" under {printable(patterns.prefix)}" if patterns.prefix else ""
        raise unmatched_pattern(
            ".kvnode.yml: exclude" if pattern in from_file else option,
            printable(pattern),
            f"it matches no key{where}; {_TAKES_KEYS}",
        )


def _may_match(patterns: KeyPatterns, pattern: bytes, reader: AnyReader) -> bool:
    """Returns False only if the store was read, and has no key for the pattern."""
    try:
        for start in patterns.unmatched.get(pattern, ()):
            for page in reader.pages(*prefix_range(start)):
                for stored in page:
                    patterns.note_match(stored.key)
                    if pattern not in patterns.unmatched:
                        return True
    except RequestError as error:
        if error.code != Code.PERMISSION_DENIED:
            raise
        return True
    return pattern not in patterns.unmatched


def empty_prefix(store: Client | RecordedPast, prefix: bytes, revision: int) -> OptionError:
    """Returns the error for the prefix of an export or of a source, if it has no keys."""
    explanation = f"at revision {revision}, {no_keys_text(store, prefix)}"
    return nothing_selected(f"the prefix {printable(prefix)}", explanation)


def warn_if_no_keys(store: Client, prefix: bytes) -> None:
    """Warns the caller of an empty report. A mistyped prefix would look like an unchanged one."""
    if prefix and maybe_count(store, prefix) == 0:
        warnings.warn(no_keys_text(store, prefix), stacklevel=3)


def no_keys_text(store: Client | RecordedPast, prefix: bytes) -> str:
    """Says that a prefix is empty, and what may have been meant."""
    where = f"under {printable(prefix)}" if prefix else "in the store"
    hint = prefix_hint(store, prefix)
    return f"there are no keys {where}, but {hint}" if hint else f"there are no keys {where}"


def prefix_hint(store: Client | RecordedPast, prefix: bytes) -> str:
    """Looks for a folder whose first slash differs, and for a key of this name. Else returns ""."""
    if not isinstance(store, Client) or not prefix.strip(b"/"):
        return ""
    similar = prefix[1:] if prefix.startswith(b"/") else b"/" + prefix
    if count := maybe_count(store, similar):
        return f"{printable(similar)} has {count:,}"
    with suppress(RequestError):
        if store.range(prefix[:-1], count_only=True).count:
            return f"{printable(prefix[:-1])} is a key, and a prefix is a folder"
    return ""
