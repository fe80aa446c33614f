"""The words for a plan that a terminal and a comment share."""

from __future__ import annotations

from kvnode.client.results import Stamp
from kvnode.pipeline import Plan, stamp_text

SIGNS = {"added": "+", "changed": "~", "deleted": "-"}


def last_change_text(stamp: Stamp | None) -> str:
    """Returns the remark after a key, or "" if its last change is unknown."""
    return f"  (last changed {stamp_text.by_text(stamp)})" if stamp else ""


def other_keys_text(deleted: str, kept: int | None) -> str:
    """Returns the count of the keys that the source lacks, after a comma, or "" if it is unknown.

    deleted: the text for the deletions, such as "3 to delete".
    kept: how many such keys stay, because --prune is not given. If any do, they are named instead.
        "0 to delete" would not tell the user that a setting removed from a file is still stored.
    """
    if kept is None:
        return ""
    if not kept:
        return f", {deleted}"
    return f", {kept:,} other {'key' if kept == 1 else 'keys'} kept (no --prune)"


def plan_text(plan: Plan) -> str:
    """Returns the counts of a plan, as one line."""
    summary = plan.summary
    others = other_keys_text(f"{summary.deleted:,} to delete", plan.kept)
    return (
        f"{summary.added:,} to add, {summary.changed:,} to change{others}, "
        f"{plan.unchanged:,} unchanged; compared at revision {plan.revision}"
    )
