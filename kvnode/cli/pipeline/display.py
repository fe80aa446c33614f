"""Prints what the pipeline commands found or did, in the format of -w, and a progress bar."""

import base64
import json
import os
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain, islice, pairwise, repeat, starmap, zip_longest
from typing import Any

from kvnode.base.text.long_lists import LINES_MAX, first_lines
from kvnode.base.text.sizes import format_size
from kvnode.base.text.times import format_iso
from kvnode.cli.message_flag import MESSAGE_LOST
from kvnode.cli.output.stdio import discard_output, report, report_warnings, write_line
from kvnode.cli.pipeline.comment import comment_lines
from kvnode.cli.pipeline.plan_text import (
    SIGNS,
    note_lines,
    option_lines,
    options_in_force,
    other_keys_text,
    overriding_nothing_lines,
    overwritten_lines,
    plan_text,
    remarked_changes,
)
from kvnode.cli.pipeline.value_diff import ShownKeys, value_lines
from kvnode.cli.progress_bar import ProgressBar
from kvnode.client.results import KeyValue, Stamp
from kvnode.pipeline import (
    Change,
    Exported,
    History,
    Overwritten,
    Plan,
    Result,
    Revision,
    Size,
    Summary,
    Usage,
    stamp_text,
)
from kvnode.pipeline.changes import FIRST_KEYS_MAX, shorten_keys
from kvnode.pipeline.keys import printable

_COLOURS = {"+": 32, "~": 33, "-": 31}
_HISTORY_KEYS = 3
_SHOWN_KEY_BYTES = 200
_ALIGNED_KEYS = 1000  # `blame` aligns its columns in blocks of so many lines
_ALIGNED_WIDTH_MAX = 60


class Display(ProgressBar):
    """The output of one command. It removes the progress bar before it prints anything."""

    def __init__(self, format: str, with_bar: bool) -> None:
        super().__init__(with_bar)
        self._warnings: list[str] = []
        self._as_json = format == "json"
        self._as_markdown = format == "markdown"
        self._with_colour = (
            sys.stdout.isatty() and not os.getenv("NO_COLOR") and os.getenv("TERM") != "dumb"
        )

    def close(self) -> None:
        """Prints the warnings. They come last, so that a long change can't scroll them away."""
        self.remove_bar()
        with suppress(OSError):  # a closed pipe must not look like a failure to write
            report_warnings(self._warnings)

    def remarks(self, plan: Plan) -> None:
        """Reports what was left out of the source, and keeps the warnings for `close`."""
        self.remove_bar()
        self._warnings += plan.warnings
        for line in first_lines(plan.skipped):
            report(f"Skipped: {line}")
        if len(plan.skipped) > LINES_MAX:
            report("Note: `kvnode import --rejects FILE` lists all skipped records in that file")
        _report_leased(plan.leased)

    def diff(
        self, plan: Plan, shown: ShownKeys, max_deletes: str | None, is_saved: bool = False
    ) -> None:
        """Prints all changes of a plan. `max_deletes` is the value of that flag."""
        options = options_in_force(plan, max_deletes)
        if self._as_json:
            _write_json_diff(plan, shown, options)
        elif self._as_markdown:
            write_line("\n".join(comment_lines(plan, shown, options)))
        else:
            # Print the options only if some come from a file, and not from the command line.
            if is_saved or options.keys() & {"environment", "options-of-layers"}:
                for line in option_lines(options):
                    write_line(line)
            for change, remark in remarked_changes(plan):
                self._write_signed(SIGNS[change.action], printable(change.key) + remark)
                self._write_values(change, shown, indent="    ")
            for line in chain(overwritten_lines(plan.overwritten()), note_lines(plan)):
                write_line(line)
            for line in overriding_nothing_lines(plan.overriding_nothing):
                write_line(f"! {line}")
            write_line(plan_text(plan))

    def result(self, result: Result, plan: Plan, undo_command: str | None) -> None:
        """Prints what was written. A failure to print must not look like a failure to write."""
        self.remove_bar()
        try:
            self._write_result(result, plan, undo_command)
            sys.stdout.flush()
        except OSError as error:
            discard_output()
            report(
                f"Warning: cannot print the result ({error.strerror}): {_counts_text(result)}; "
                f"revision {result.revision}"
            )
        if result.message_lost:
            report(MESSAGE_LOST)

    def _write_result(self, result: Result, plan: Plan, undo_command: str | None) -> None:
        if self._as_json:
            fields = {
                "revision": result.revision,
                "previous_revision": result.previous_revision,
                "revisions": result.revisions,
                **_counts(result),
                "unchanged": result.unchanged,
                **_plan_fields(plan, result.overwritten),
                "unknown": result.unknown,
                "undo": undo_command,
                "first_keys": _first_keys(result),
            }
            write_line(_json(fields))
            return
        if result.unknown and not result.total:
            return  # "0 added" could be false
        self._write_keys(result, len(result.first_keys))
        overwritten = overwritten_lines(result.overwritten, FIRST_KEYS_MAX)
        for line in chain(overwritten, note_lines(plan, FIRST_KEYS_MAX)):
            write_line(line)
        write_line(
            f"{_counts_text(result, plan.kept)}, {result.unchanged:,} unchanged; "
            f"revision {result.revision}"
        )
        if undo_command:
            write_line(f"To undo: {undo_command}")

    def history(
        self,
        history: History,
        values: Iterable[list[Change]] | None,
        shown: ShownKeys,
        if_empty: str,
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
        if not history.revisions:
            report(f"Note: {if_empty}")
        if self._as_json:
            _write_json_history(history, revisions, shown)
            return
        for revision, changes in revisions:
            write_line(_heading(revision.revision, revision.stamp))
            self._write_keys(
                revision,
                count=len(changes) or _HISTORY_KEYS,
                indent="  ",
                end=f"; in all {_counts_text(revision)}",
                values=changes,
                shown=shown,
            )
        if history.compacted:
            report(f"Note: the history before revision {history.compacted} has been compacted")

    def blame(self, keys: Iterator[KeyValue], if_empty: str) -> None:
        """Prints each key with the stamp of its last change, or else the note `if_empty`."""
        block = [*islice(keys, _ALIGNED_KEYS)]  # an error comes before any output
        if not block:
            self.remove_bar()
            report(f"Note: {if_empty}")
        if self._as_json:
            _write_json_rows(head={}, name="keys", rows=map(_blame_fields, chain(block, keys)))
            return
        while block:
            names = [printable(stored.key) for stored in block]
            width = min(max(map(len, names)), _ALIGNED_WIDTH_MAX)
            stamps = {stored.mod_revision: stored.stamp for stored in block}
            headings = {revision: _heading(revision, stamp) for revision, stamp in stamps.items()}
            for name, stored in zip(names, block, strict=True):
                write_line(f"{name:{width}}  {headings[stored.mod_revision]}")
            block = [*islice(keys, _ALIGNED_KEYS)]

    def exported(self, exported: Exported) -> None:
        """Reports an export on standard error, because standard output may hold its data."""
        self.remove_bar()
        self._warnings += exported.warnings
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
        if usage.total.key and not (usage.total.keys or usage.total.writes):
            report(f"Note: there are no keys under {printable(usage.total.key)}")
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
        shown: ShownKeys = None,
    ) -> None:
        for (action, key), change in zip_longest(shorten_keys(summary.first_keys, count), values):
            self._write_signed(SIGNS[action], printable(key), indent)
            if change:
                if change.previous is None and action != "added":
                    self._write_signed("-", "(the old value has been compacted)", f"{indent}    ")
                self._write_values(change, shown, f"{indent}    ")
        if summary.total > count:
            write_line(f"{indent}... and {summary.total - count:,} more{end}")

    def _write_values(self, change: Change, shown: ShownKeys, indent: str) -> None:
        for sign, text in value_lines(change, shown):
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


def _write_json_diff(plan: Plan, shown: ShownKeys, options: dict[str, Any]) -> None:
    def row(change: Change, stamp: Stamp | None) -> dict[str, object]:
        fields: dict[str, object] = {"action": change.action, **_field("key", change.key)}
        if stamp:
            fields["last_change"] = {"revision": change.mod_revision, **stamp_text.as_json(stamp)}
        return fields | _value_fields(change, shown)

    head: dict[str, Any] = {
        "revision": plan.revision,
        **_counts(plan.summary),
        "unchanged": plan.unchanged,
    }
    head |= _plan_fields(plan, plan.overwritten())
    if options:
        head["options"] = options
    if plan.overriding_nothing:
        head["overriding_nothing"] = plan.overriding_nothing
    # A job compares the further lines with those of a saved plan, which has no origins.
    origins = (
        {**_field("key", change.key), "file": origin.file, "line": origin.line or None}
        for change, origin in plan.changes_with_origins()
        if origin
    )
    sys.stdout.buffer.write(_json(head | {"origins": []}).removesuffix("]}").encode())
    for number, fields in enumerate(origins):
        sys.stdout.buffer.write(((", " if number else "") + _json(fields)).encode())
    write_line('], "changes": [')
    _end_json_rows(starmap(row, plan.stamped_changes()))


def _write_json_history(
    history: History, revisions: Iterable[tuple[Revision, Sequence[Change]]], shown: ShownKeys
) -> None:
    fields: dict[str, object] = {"compacted": history.compacted}
    if history.gaps:
        fields["gaps"] = [
            {"start": start and format_iso(start), "end": end and format_iso(end), "text": text}
            for start, end, text, _ in history.gaps
        ]
    fields["revisions"] = [
        {
            "revision": revision.revision,
            **stamp_text.as_json(revision.stamp),
            **_counts(revision),
            "first_keys": _first_keys(revision, changes, shown),
        }
        for revision, changes in revisions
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
    write_line(_json(head | {name: []}).removesuffix("]}"))
    _end_json_rows(rows)


def _end_json_rows(rows: Iterable[object]) -> None:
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


def _value_fields(change: Change | None, shown: ShownKeys) -> dict[str, str]:
    if change is None or shown is None or change.key not in shown:
        return {}
    return _field("previous", change.previous) | _field("value", change.value)


def _first_keys(
    summary: Summary, values: Sequence[Change] = (), shown: ShownKeys = None
) -> list[dict[str, str]]:
    return [
        {"action": action, **_field("key", key), **_value_fields(change, shown)}
        for (action, key), change in zip_longest(summary.first_keys, values)
    ]


def _counts(summary: Summary) -> dict[str, int]:
    return {"added": summary.added, "changed": summary.changed, "deleted": summary.deleted}


def _plan_fields(plan: Plan, overwritten: list[Overwritten]) -> dict[str, object]:
    """Returns those that are not empty."""
    excluded = [_field("key", key) for key in plan.excluded]
    fields = {
        "kept": plan.kept,
        "excluded": excluded,
        "notes": plan.notes,
        "overwritten": [*map(_overwritten_fields, overwritten)],
    }
    return {name: value for name, value in fields.items() if value}


def _overwritten_fields(overwritten: Overwritten) -> dict[str, object]:
    return {
        "revision": overwritten.revision,
        **stamp_text.as_json(overwritten.stamp),
        **_field("first_key", overwritten.first_key),
        "keys": overwritten.keys,
    }


def _counts_text(summary: Summary, kept: int | None = 0) -> str:
    others = other_keys_text(summary.deleted, "deleted", kept)
    return f"{summary.added:,} added, {summary.changed:,} changed{others}"
