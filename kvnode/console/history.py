"""History, diffs, undoing, exports and sizes. kvnode.pipeline does the work, as for the commands.

`progress` raises an error when the page has stopped waiting, which ends a long read.
"""

from __future__ import annotations

from collections.abc import Callable
from tempfile import TemporaryFile
from typing import BinaryIO, Literal

from kvnode import pipeline
from kvnode.base.errors import CallerError, UnavailableError
from kvnode.base.limits import CONSOLE_PAGE_ENTRIES
from kvnode.base.progress import Progress
from kvnode.base.text.key_names import Key, name_of
from kvnode.client.client import Client
from kvnode.client.messages import prefix_range
from kvnode.client.reads.readable_keys import KeySpan
from kvnode.console.access import Json, ReadAccess, maybe_unchanged
from kvnode.console.keys import describe_stamp
from kvnode.pipeline.reports.disk_usage import Size

_ANY_DELETIONS: Json = {"max_deletes": "100%", "allow_empty_source": True}
"""Turns off the limits on deletions. They guard against an unnoticed mistake, but here the user
confirms a preview of exactly the changes that are written."""


class HistoryRoutes:
    """Each public method answers one request of the page."""

    def __init__(self, client: Client, access: ReadAccess) -> None:
        self._client = client
        self._access = access

    def revisions(
        self,
        path: Key,
        folder: bool,
        progress: Progress,
        limit: int = CONSOLE_PAGE_ENTRIES,
        since: int = 0,
    ) -> Json:
        """Returns the newest revisions of a key or a folder, the newest first."""
        if not (path or folder):
            raise CallerError("a key can't be empty")
        if not self._access.probe_quorum():
            raise UnavailableError("The history can be read only while the cluster has a quorum.")
        if folder and not self._access.covers(path):
            return {"partial": True}
        span = KeySpan(*prefix_range(path)) if folder else KeySpan.of_key(path)
        if unchanged := maybe_unchanged(self._client, [span], since):
            return unchanged
        now = self._client.range(span.start, count_only=True).revision
        history = pipeline.history(
            self._client,
            prefix=path if folder else b"",
            key=b"" if folder else path,
            limit=limit + 1,
            warn=False,
            progress=progress,
        )
        return {
            "revision": now,
            "compacted": history.compacted,
            "more": len(history.revisions) > limit,
            "revisions": [
                {
                    "revision": revision.revision,
                    "stamp": describe_stamp(revision.stamp),
                    **_summary(revision),
                }
                for revision in history.revisions[:limit]
            ],
        }

    def diff(self, path: Key, old: int, new: int, progress: Progress) -> Json:
        """Returns the keys of a folder that differ between two revisions."""
        difference = pipeline.compare_revisions(
            self._client, prefix=path, old=old, new=new, warn=False, progress=progress
        )
        return _summary(difference)

    def rollback_preview(self, path: Key, to: int, progress: Progress) -> Json:
        """Returns what a rollback would change, and the revision that it was compared with."""
        return _preview(pipeline.plan_rollback(self._client, prefix=path, to=to, progress=progress))

    def rollback(self, path: Key, to: int, previewed_at: int, message: str = "") -> Json:
        """Makes exactly the changes of a preview, in one revision. Otherwise `done` is False."""
        return _apply(
            lambda: pipeline.plan_rollback(self._client, prefix=path, to=to), previewed_at, message
        )

    def revert_preview(self, path: Key, revision: int, progress: Progress) -> Json:
        """Like `rollback_preview`. If keys have changed since, it returns only `conflicts`."""
        try:
            plan = pipeline.plan_revert(self._client, revision, prefix=path, progress=progress)
            return _preview(plan)
        except pipeline.ConflictError as error:
            return {"conflicts": list(error.details)}

    def revert(self, path: Key, revision: int, previewed_at: int, message: str = "") -> Json:
        """Like `rollback`, but it undoes only what one revision did to the folder."""
        return _apply(
            lambda: pipeline.plan_revert(self._client, revision, prefix=path), previewed_at, message
        )

    def usage(self, path: Key, progress: Progress) -> Json:
        """Returns what fills a folder: its subfolders, and its largest and busiest keys."""
        usage = pipeline.usage(
            self._client,
            prefix=path,
            depth=1,
            limit=CONSOLE_PAGE_ENTRIES,
            warn=False,
            progress=progress,
        )
        return {
            "revision": usage.revision,
            "has_history": usage.has_history,
            "total": _size(usage.total),
            "folder_count": usage.folder_count,
            "folders": [*map(_size, usage.folders)],
            "largest": [*map(_size, usage.largest)],
            "most_written": [*map(_size, usage.most_written)],
        }

    def export(
        self,
        path: Key,
        format: Literal["jsonl", "yaml", "json"],
        progress: Progress,
        revision: int = 0,
    ) -> BinaryIO:
        """Returns an anonymous file with a folder's keys, which `kvnode import` can read."""
        file = TemporaryFile()  # noqa: SIM115
        try:
            pipeline.export(
                self._client, file, prefix=path, format=format, revision=revision, progress=progress
            )
        except BaseException:
            file.close()
            raise
        file.seek(0)
        return file


def _preview(plan: pipeline.Plan) -> Json:
    plan.check(**_ANY_DELETIONS)
    return {"revision": plan.revision, "warnings": plan.warnings, **_summary(plan.summary)}


def _apply(plan: Callable[[], pipeline.Plan], previewed_at: int, message: str) -> Json:
    try:
        result = plan().apply(**_ANY_DELETIONS, if_revision=previewed_at, message=message)
    except pipeline.ConflictError:
        return {"done": False}
    return {"done": True, "message_lost": result.message_lost}


def _size(size: Size) -> Json:
    return {
        "path": name_of(size.key),
        "keys": size.keys,
        "live_bytes": size.live_bytes,
        "history_bytes": size.history_bytes,
        "writes": size.writes,
    }


def _summary(summary: pipeline.Summary) -> Json:
    return {
        "added": summary.added,
        "changed": summary.changed,
        "deleted": summary.deleted,
        "keys": [{"action": action, "path": name_of(key)} for action, key in summary.first_keys],
    }
