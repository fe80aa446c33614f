"""Prints what the pipeline commands found or did, in the format of -w, and a progress bar."""

from __future__ import annotations

import base64
import json
import os
import sys
from collections.abc import Iterable, Iterator, Sequence
from difflib import unified_diff
from itertools import chain, islice, pairwise, repeat, starmap, zip_longest
from typing import Any

from kvnode.base.text.sizes import format_size
from kvnode.base.text.times import format_iso
from kvnode.cli.message_flag import MESSAGE_LOST
from kvnode.cli.output.progress_bar import ProgressBar
from kvnode.cli.output.stdio import discard_output, report, write_line
from kvnode.client.results import KeyValue, Stamp
from kvnode.pipeline import (
    Change,
    Exported,
    History,
    Plan,
    Result,
    Revision,
    Size,
    Summary,
    Usage,
    stamp_text,
)
from kvnode.pipeline.keys import common_length, printable

_SIGNS = {"added": "+", "changed": "~", "deleted": "-"}
_COLOURS = {"+": 32, "~": 33, "-": 31}
_HISTORY_KEYS = 3
_SHOWN_KEY_BYTES = 200
_ALIGNED_KEYS = 1000  # `blame` aligns its columns in blocks of so many lines
_ALIGNED_WIDTH_MAX = 60
_DIFF_PAIRS_MAX = 250_000  # of lines; in the worst case, difflib takes cubic time
_COMMENT_BYTES = 60_000  # GitHub refuses a comment of more than 65,536 characters
_COMMENT_LINE_CHARACTERS = 300
_COMMENT_VALUE_LINES = 40
_COMMENT_WARNINGS = 10


class Display(ProgressBar):
    """The output of one command. It removes the progress bar before it prints anything."""

    def __init__(self, format: str, with_bar: bool) -> None:
        super().__init__(with_bar)
        self._as_json = format == "json"
        self._as_markdown = format == "markdown"
        self._with_colour = (
            sys.stdout.isatty() and not os.getenv("NO_COLOR") and os.getenv("TERM") != "dumb"
        )

    def remarks(self, plan: Plan) -> None:
        """Reports what was left out of the source."""
        self.remove_bar()
        for warning in plan.warnings:
            report(f"Warning: {warning}")
        for problem in plan.skipped:
            report(f"Skipped: {problem}")
        _report_leased(plan.leased)

    def diff(self, plan: Plan, show_values: bool) -> None:
        """Prints all changes of a plan."""
        if self._as_json:
            _write_json_diff(plan, show_values)
        elif self._as_markdown:
            write_line("\n".join(_comment_lines(plan, show_values)))
        else:
            for change, stamp in plan.stamped_changes():
                self._write_signed(
                    _SIGNS[change.action], printable(change.key) + _last_change_text(stamp)
                )
                if show_values:
                    self._write_values(change, indent="    ")
            write_line(_plan_text(plan))

    def result(self, result: Result, undo_command: str | None) -> None:
        """Prints what was written. A failure to print must not look like a failure to write."""
        self.remove_bar()
        try:
            self._write_result(result, undo_command)
            sys.stdout.flush()
        except OSError as error:
            discard_output()
            report(
                f"Warning: cannot print the result ({error.strerror}): {_counts_text(result)}; "
                f"revision {result.revision}"
            )
        if result.message_lost:
            report(MESSAGE_LOST)

    def _write_result(self, result: Result, undo_command: str | None) -> None:
        if self._as_json:
            fields = {
                "revision": result.revision,
                "previous_revision": result.previous_revision,
                "revisions": result.revisions,
                **_counts(result),
                "unchanged": result.unchanged,
                "unknown": result.unknown,
                "undo": undo_command,
                "first_keys": _first_keys(result),
            }
            write_line(_json(fields))
            return
        if result.unknown and not result.total:
            return  # "0 added" could be false
        self._write_keys(result, len(result.first_keys))
        write_line(
            f"{_counts_text(result)}, {result.unchanged:,} unchanged; revision {result.revision}"
        )
        if undo_command:
            write_line(f"To undo: {undo_command}")

    def history(
        self, history: History, values: Iterable[list[Change]] | None, if_empty: str
    ) -> None:
        """Prints each revision with its stamp and its first keys, or else the note `if_empty`.

        values: the result of `history_values`, if values are to be shown.
        """
        revisions = zip(history.revisions, values or repeat([]), strict=False)
        self._with_bar = False  # values are read while the list is printed
        self.remove_bar()
        if count := history.unknown:
            report(f"Note: {count:,} left out because the time or the author is unknown")
        for gap in history.gaps:
            report(f"{'Warning' if gap.start and gap.end else 'Note'}: {gap.text}")
        if self._as_json:
            _write_json_history(history, revisions)
            return
        for one, changes in revisions:
            write_line(_heading(one.revision, one.stamp))
            self._write_keys(
                one,
                count=len(changes) or _HISTORY_KEYS,
                indent="  ",
                end=f"; in all {_counts_text(one)}",
                values=changes,
            )
        if history.compacted:
            report(f"Note: the history before revision {history.compacted} has been compacted")
        if not history.revisions:
            report(f"Note: {if_empty}")

    def blame(self, keys: Iterator[KeyValue], if_empty: str) -> None:
        """Prints each key with the stamp of its last change, or else the note `if_empty`."""
        block = [*islice(keys, _ALIGNED_KEYS)]  # an error comes before any output
        if self._as_json:
            _write_json_rows(head={}, name="keys", rows=map(_blame_fields, chain(block, keys)))
            return
        if not block:
            self.remove_bar()
            report(f"Note: {if_empty}")
        while block:
            names = [printable(one.key) for one in block]
            width = min(max(map(len, names)), _ALIGNED_WIDTH_MAX)
            for name, one in zip(names, block, strict=True):
                write_line(f"{name:{width}}  {_heading(one.mod_revision, one.stamp)}")
            block = [*islice(keys, _ALIGNED_KEYS)]

    def exported(self, exported: Exported) -> None:
        """Reports an export on standard error, because standard output may hold its data."""
        self.remove_bar()
        _report_leased(exported.leased)
        report(f"{exported.keys:,} exported; revision {exported.revision}")

    def usage(self, usage: Usage) -> None:
        """Prints the largest folders and keys, and the most often written keys."""
        self.remove_bar()
        if self._as_json:
            fields = {
                "revision": usage.revision,
                "compacted": usage.compacted,
                "has_history": usage.has_history,
                "total": _size_fields("prefix", usage.total),
                "folder_count": usage.folder_count,
                "folders": [_size_fields("prefix", size) for size in usage.folders],
                "largest": [_size_fields("key", size) for size in usage.largest],
                "most_written": [_size_fields("key", size) for size in usage.most_written],
            }
            write_line(_json(fields))
        else:
            write_line("\n".join(_usage_lines(usage)))
        if not usage.has_history:
            report(
                "Warning: history is not counted, because the store was compacted again and "
                "again while it was read",
                "save a snapshot, and use `kvnode du --snapshot`",
            )

    def _write_keys(
        self,
        summary: Summary,
        count: int,
        indent: str = "",
        end: str = "",
        values: Sequence[Change] = (),
    ) -> None:
        for (action, key), change in zip_longest(summary.first_keys[:count], values):
            self._write_signed(_SIGNS[action], printable(key), indent)
            if change:
                if change.previous is None and action != "added":
                    self._write_signed("-", "(the old value has been compacted)", f"{indent}    ")
                self._write_values(change, f"{indent}    ")
        if summary.total > count:
            write_line(f"{indent}... and {summary.total - count:,} more{end}")

    def _write_values(self, change: Change, indent: str) -> None:
        for sign, text in _value_lines(change):
            self._write_signed(sign, text, indent)

    def _write_signed(self, sign: str, text: str, indent: str = "") -> None:
        line = f"{indent}{sign} {text}"
        coloured = self._with_colour and sign in _COLOURS
        write_line(f"\x1b[{_COLOURS[sign]}m{line}\x1b[0m" if coloured else line)


def _heading(revision: int, stamp: Stamp | None) -> str:
    parts = (
        stamp_text.time_text(stamp),
        stamp_text.author_text(stamp),
        stamp_text.message_text(stamp),
    )
    return "  ".join([f"revision {revision}", *filter(None, parts)])


def _last_change_text(stamp: Stamp | None) -> str:
    return f"  (last changed {stamp_text.by_text(stamp)})" if stamp else ""


def _plan_text(plan: Plan) -> str:
    summary = plan.summary
    return (
        f"{summary.added:,} to add, {summary.changed:,} to change, {summary.deleted:,} "
        f"to delete, {plan.unchanged:,} unchanged; compared at revision {plan.revision}"
    )


def _comment_lines(plan: Plan, show_values: bool) -> Iterator[str]:
    """Yields a diff in Markdown that fits into the comment of a pull request.

    All text from the source or the store is in one code block, where links, HTML and mentions have
    no effect. It can't end that block, because it never starts a line.
    """
    yield f"**{_plan_text(plan)}**"
    warnings = [*plan.warnings, *(f"skipped {problem}" for problem in plan.skipped)]
    lines = [f"! Warning: {_shortened(text)}" for text in warnings[-_COMMENT_WARNINGS:]]
    if len(warnings) > _COMMENT_WARNINGS:
        lines.append(f"! ... and {len(warnings) - _COMMENT_WARNINGS:,} more warnings")
    size = len("\n".join(lines).encode())
    unlisted = plan.summary.total
    for entry in _comment_entries(plan, show_values):
        size += len(entry.encode()) + 1
        if size > _COMMENT_BYTES:
            break
        lines.append(entry)
        unlisted -= 1
    if lines:
        yield from ("", "```diff", *lines, "```")
    if unlisted:
        yield f"\n**{unlisted:,} more not shown.** Without `-w markdown`, `kvnode diff` lists all."


def _comment_entries(plan: Plan, show_values: bool) -> Iterator[str]:
    """Yields the text of each change. New keys come last, so that they can't hide a deletion."""
    for action in ("deleted", "changed", "added"):
        for change, stamp in plan.stamped_changes(only=action):
            key = _shortened(printable(change.key))
            lines = [f"{_SIGNS[action]} {key}{_last_change_text(stamp)}"]
            values = [*_value_lines(change)] if show_values else []
            lines += [
                f"    {sign} {_shortened(text)}" for sign, text in values[:_COMMENT_VALUE_LINES]
            ]
            if len(values) > _COMMENT_VALUE_LINES:
                lines.append(f"    ... and {len(values) - _COMMENT_VALUE_LINES:,} more lines")
            yield "\n".join(lines)


def _shortened(text: str) -> str:
    more = len(text) - _COMMENT_LINE_CHARACTERS
    return f"{text[:_COMMENT_LINE_CHARACTERS]}... ({more:,} more characters)" if more > 0 else text


def _report_leased(count: int) -> None:
    if count:
        report(f"Note: {count:,} left out because of a lease")


def _usage_lines(usage: Usage) -> Iterator[str]:
    def line(
        keys: str = "", live: str = "", history: str = "", writes: str = "", name: str = ""
    ) -> str:
        return f"{keys:>11} {live:>8} {history:>8} {writes:>11}  {name}"

    def row(size: Size, name: str = "") -> str:
        name = name or printable(size.key[:_SHOWN_KEY_BYTES])
        if len(size.key) > _SHOWN_KEY_BYTES:
            name += "..."
        return line(
            f"{size.keys:,}",
            format_size(size.live_bytes),
            format_size(size.history_bytes),
            f"{size.writes:,}",
            name,
        )

    yield line("KEYS", "LIVE", "HISTORY", "WRITES", "FOLDER")
    yield row(usage.total, f"{printable(usage.total.key)} (total)".lstrip())
    yield from map(row, usage.folders)
    more = usage.folder_count - len(usage.folders)
    if more:
        yield line(name=f"... and {more:,} more; --limit 0 lists all")
    for title, sizes in (("LARGEST", usage.largest), ("MOST WRITTEN", usage.most_written)):
        if sizes:
            yield "\n" + line("KEYS", "LIVE", "HISTORY", "WRITES", title)
            yield from map(row, sizes)
    since = f"; history and writes since revision {usage.compacted}" if usage.compacted else ""
    yield f"\nAt revision {usage.revision}{since}"


def _size_fields(name: str, size: Size) -> dict[str, object]:
    return {
        **_field(name, size.key),
        "keys": size.keys,
        "live_bytes": size.live_bytes,
        "history_bytes": size.history_bytes,
        "writes": size.writes,
    }


def _value_lines(change: Change) -> Iterator[tuple[str, str]]:
    """Yields (sign, text) for the lines that differ. Quotes and escapes reveal white space."""

    def quoted_lines(value: bytes | None) -> list[str]:
        if value is None:
            return []
        lines = value.splitlines(keepends=True) or [b""]
        return [f'"{printable(line)}"' for line in lines]

    old, new = quoted_lines(change.previous), quoted_lines(change.value)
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
        yield (" ", "...") if line.startswith("@") else (line[0], line[1:])


def _write_json_diff(plan: Plan, show_values: bool) -> None:
    def row(change: Change, stamp: Stamp | None) -> dict[str, object]:
        fields: dict[str, object] = {"action": change.action, **_field("key", change.key)}
        if stamp:
            fields["last_change"] = {"revision": change.mod_revision, **stamp_text.as_json(stamp)}
        return fields | _value_fields(change if show_values else None)

    head = {"revision": plan.revision, **_counts(plan.summary), "unchanged": plan.unchanged}
    _write_json_rows(head, "changes", starmap(row, plan.stamped_changes()))


def _write_json_history(
    history: History, revisions: Iterable[tuple[Revision, Sequence[Change]]]
) -> None:
    fields: dict[str, object] = {"compacted": history.compacted}
    if history.gaps:
        fields["gaps"] = [
            {"start": start and format_iso(start), "end": end and format_iso(end), "text": text}
            for start, end, text, _ in history.gaps
        ]
    fields["revisions"] = [
        {
            "revision": one.revision,
            **stamp_text.as_json(one.stamp),
            **_counts(one),
            "first_keys": _first_keys(one, changes),
        }
        for one, changes in revisions
    ]
    write_line(_json(fields))


def _blame_fields(stored: KeyValue) -> dict[str, object]:
    return {
        **_field("key", stored.key),
        "revision": stored.mod_revision,
        **stamp_text.as_json(stored.stamp),
    }


def _write_json_rows(head: dict[str, Any], name: str, rows: Iterable[object]) -> None:
    """Prints one JSON object with a line for each row, so that it is never all in memory."""
    write_line(json.dumps(head | {name: []}).removesuffix("]}"))
    for row, following in pairwise(chain(rows, [None])):
        write_line(_json(row) + ("" if following is None else ","))
    write_line("]}")


def _json(value: object) -> str:
    """Escapes ##, because some CI runners take ##[...] anywhere in a line for a command."""
    return json.dumps(value).replace("##", "#\\u0023")


def _field(name: str, data: bytes | None) -> dict[str, str]:
    """Returns bytes as a JSON field: text if they are UTF-8, or else NAME_b64, as in JSONL."""
    if data is None:
        return {}
    try:
        return {name: data.decode()}
    except UnicodeDecodeError:
        return {f"{name}_b64": base64.b64encode(data).decode()}


def _value_fields(change: Change | None) -> dict[str, str]:
    return _field("previous", change.previous) | _field("value", change.value) if change else {}


def _first_keys(summary: Summary, values: Sequence[Change] = ()) -> list[dict[str, str]]:
    return [
        {"action": action, **_field("key", key), **_value_fields(change)}
        for (action, key), change in zip_longest(summary.first_keys, values)
    ]


def _counts(summary: Summary) -> dict[str, int]:
    return {"added": summary.added, "changed": summary.changed, "deleted": summary.deleted}


def _counts_text(summary: Summary) -> str:
    return ", ".join(f"{count:,} {action}" for action, count in _counts(summary).items())
