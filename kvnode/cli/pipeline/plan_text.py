"""The words for a plan that a terminal and a comment share. Callers: display, comment."""

from __future__ import annotations

from kvnode.client.results import Stamp
from kvnode.pipeline import Plan, stamp_text

SIGNS = {"added": "+", "changed": "~", "deleted": "-"}


def last_change_text(stamp: Stamp | None) -> str:
    """Returns the remark after a key, or "" if its last change is unknown."""
    return f"  (last changed {stamp_text.by_text(stamp)})" if stamp else ""


def kept_text(kept: int) -> str:
    """Stands in place of "0 to delete", which would hide that a removed setting stays."""
    return f"{kept:,} other {'key' if kept == 1 else 'keys'} kept (no --prune)"


def plan_text(plan: Plan) -> str:
    """Returns the counts of a plan, as one line."""
    summary = plan.summary
    others = kept_text(plan.kept) if plan.kept else f"{summary.deleted:,} to delete"
    return (
        f"{summary.added:,} to add, {summary.changed:,} to change, {others}, "
        f"{plan.unchanged:,} unchanged; compared at revision {plan.revision}"
    )
