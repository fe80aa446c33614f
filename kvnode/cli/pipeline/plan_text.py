"""The words for a plan that a terminal and a comment share."""

from __future__ import annotations

from collections.abc import Iterator

from kvnode.client.results import Stamp
from kvnode.pipeline import Plan, stamp_text
from kvnode.pipeline.keys import printable

SIGNS = {"added": "+", "changed": "~", "deleted": "-"}


def last_change_text(stamp: Stamp | None) -> str:
    """Returns the remark after a key, or "" if its last change is unknown."""
    return f"  (last changed {stamp_text.by_text(stamp)})" if stamp else ""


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
        yield f"! {printable(key)}  (excluded, so it is not written)"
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
