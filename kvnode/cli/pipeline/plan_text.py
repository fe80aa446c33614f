"""The words for a plan that a terminal and a comment share."""

import json
from collections.abc import Iterator
from typing import Any

from kvnode.cli.pipeline.value_diff import without_middle
from kvnode.client.results import Stamp
from kvnode.pipeline import Overwritten, Plan, stamp_text
from kvnode.pipeline.keys import printable

SIGNS = {"added": "+", "changed": "~", "deleted": "-"}
_KEY_END_CHARACTERS = 60  # a long key must not push an author or a message out of sight


def last_change_text(stamp: Stamp | None) -> str:
    """Returns the remark after a key, or "" if its last change is unknown."""
    return f"  (last changed {stamp_text.by_text(stamp)})" if stamp else ""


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
    """Yields a line for each revision. Its message is last, so it can't pass for an author."""
    listed = revisions[:lines_max]
    for each in listed:
        keys = without_middle(printable(each.first_key), _KEY_END_CHARACTERS)
        if each.keys > 1:
            keys += f" and {each.keys - 1:,} more"
        line = f"! overwrites {keys} from revision {each.revision} {stamp_text.by_text(each.stamp)}"
        yield f"{line}: {stamp_text.message_text(each.stamp)}" if each.stamp.message else line
    if more := len(revisions) - len(listed):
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
