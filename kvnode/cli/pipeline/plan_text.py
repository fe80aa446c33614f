"""The words for a plan that a terminal and a comment share."""

import json
from collections import defaultdict
from collections.abc import Iterator
from functools import lru_cache
from typing import Any

from kvnode.cli.pipeline.value_diff import ShownKeys, value_lines, without_middle
from kvnode.client.results import Stamp
from kvnode.pipeline import Change, Origin, Overwritten, Plan, Validated, stamp_text
from kvnode.pipeline.changes import Action
from kvnode.pipeline.errors import place
from kvnode.pipeline.keys import printable

SIGNS = {"added": "+", "changed": "~", "deleted": "-"}
_KEY_END_CHARACTERS = 60  # a long key must not push an author or a message out of sight


def remarked_changes(plan: Plan, only: Action | None = None) -> Iterator[tuple[Change, str]]:
    """Yields each change with the remark after its key: its origin, or else its last change."""
    if not plan.has_origins:
        for change, stamp in plan.stamped_changes(only):
            yield change, _last_change_text(stamp)
        return
    deletions = plan.stamped_changes(only="deleted")
    for change, origin in plan.changes_with_origins(only):
        yield change, _origin_text(origin) if origin else _last_change_text(next(deletions)[1])


def key_lines(validated: Validated, shown: ShownKeys) -> Iterator[str]:
    """Yields each key of a source with its origin, and those values that may be shown."""
    for key, value, origin in validated.entries():
        yield printable(key) + (_origin_text(origin) if origin else "")
        yield from (f"    {text}" for _, text in value_lines(Change(key, value), shown))
    yield from map(_excluded_text, validated.excluded)


def _origin_text(origin: Origin) -> str:
    """Formats each path only once, because a table may have millions of rows."""
    path = _path_text(origin.file)
    return f"  ({path}:{origin.line})" if origin.line else f"  ({path})"


_path_text = lru_cache(place)


def _last_change_text(stamp: Stamp | None) -> str:
    return f"  (last changed {stamp_text.by_text(stamp)})" if stamp else ""


def _excluded_text(key: bytes) -> str:
    return f"{printable(key)}  (excluded, so it is not written)"


def overriding_nothing_lines(paths: list[str], lines_max: int | None = None) -> Iterator[str]:
    """Yields a line for each file of a later layer that only adds keys."""
    listed = paths[:lines_max]
    for path in listed:
        yield f"{place(path)} overrides nothing in an earlier layer"
    if more := len(paths) - len(listed):
        yield f"... and {more:,} more files override nothing"


def options_in_force(plan: Plan, max_deletes: str | None) -> dict[str, Any]:
    """Returns the options of an import's plan, with the limit of the flag."""
    if plan.options and max_deletes is not None:
        return plan.options | {"max-deletes-flag": max_deletes}
    return plan.options


def option_lines(options: dict[str, Any]) -> Iterator[str]:
    """Yields a line for each option. A pull request chooses their texts, so each stays one line."""
    for name, value in options.items():
        text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
        yield printable(f"# {name}: {text}".encode(errors="backslashreplace"))


def overwritten_lines(revisions: list[Overwritten], lines_max: int | None = None) -> Iterator[str]:
    """Yields a line for each author and message. `revisions` must start with the newest.

    The message is last, so it can't pass for an author.
    """
    groups = defaultdict(list)
    for each in revisions:
        groups[stamp_text.author_text(each.stamp), each.stamp.message].append(each)
    listed = [*groups.values()][:lines_max]
    for group in listed:
        newest, first_key = group[0], min(each.first_key for each in group)
        keys = without_middle(printable(first_key), _KEY_END_CHARACTERS)
        if others := sum(each.keys for each in group) - 1:
            keys += f" and {others:,} more"
        when = f"{len(group):,} revisions up to" if len(group) > 1 else "revision"
        line = (
            f"! overwrites {keys} from {when} {newest.revision} {stamp_text.by_text(newest.stamp)}"
        )
        yield f"{line}: {stamp_text.message_text(newest.stamp)}" if newest.stamp.message else line
    if more := len(revisions) - sum(map(len, listed)):
        yield f"! overwrites keys from {more:,} older revisions, which are not shown"


def other_keys_text(deleted: int, verb: str, kept: int | None) -> str:
    """Returns the counts of the keys that the source lacks, each after a comma.

    verb: the text after the number of deletions, such as "to delete".
    kept: how many such keys stay, because --prune is not given, or None if that is unknown.
        "0 to delete" would not tell the user that a setting removed from a file is still stored.
    """
    text = f", {deleted:,} {verb}" if deleted or kept == 0 else ""
    if kept:
        text += f", {kept:,} other {'key' if kept == 1 else 'keys'} kept (no --prune)"
    return text


def note_lines(plan: Plan, keys_max: int | None = None) -> Iterator[str]:
    """Yields the lines that precede the counts: the excluded keys of the source, and the notes."""
    listed = plan.excluded[:keys_max]
    for key in listed:
        yield f"! {_excluded_text(key)}"
    if more := len(plan.excluded) - len(listed):
        yield f"! ... and {more:,} more excluded"
    for note in plan.notes:
        yield f"! {note}"


def plan_text(plan: Plan) -> str:
    """Returns the counts of a plan, as one line."""
    summary = plan.summary
    others = other_keys_text(summary.deleted, "to delete", plan.kept)
    return (
        f"{summary.added:,} to add, {summary.changed:,} to change{others}, "
        f"{plan.unchanged:,} unchanged; compared at revision {plan.revision}"
    )
