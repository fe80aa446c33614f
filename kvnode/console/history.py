"""History, diffs, rollbacks and exports. kvnode.pipeline does the work, as for the commands.

`progress` raises an error when the page has stopped waiting, which ends a long read.
"""

from __future__ import annotations

from tempfile import TemporaryFile
from typing import BinaryIO, Literal

from kvnode import pipeline
from kvnode.base.errors import CallerError, UnavailableError
from kvnode.base.limits import CONSOLE_PAGE_ENTRIES
from kvnode.client.client import Client
from kvnode.client.messages import prefix_range
from kvnode.console.access import Access, Json, Span, maybe_unchanged
from kvnode.console.names import Key, name_of
from kvnode.pipeline.progress import Progress

_FIRST_WINDOW = 1024
_WINDOW_GROWTH = 16
_ANY_DELETIONS: Json = {"max_deletes": "100%", "allow_empty_source": True}
"""The user confirms a preview of exactly the changes that are written."""


class History:
    """Each public method answers one request of the page."""

    def __init__(self, client: Client, access: Access) -> None:
        self._client = client
        self._access = access

    def revisions(
        self, path: Key, folder: bool, progress: Progress, limit: int = CONSOLE_PAGE_ENTRIES,
        since: int = 0,
    ) -> Json:
        """Returns the newest revisions of a key or a folder, the newest first.

        A store replays its history only forwards. So this looks back further and further, until it
        has found enough. Otherwise a busy folder would be replayed from its beginning.
        """
        if not (path or folder):
            raise CallerError("a key can't be empty")
        if self._access.is_stale():
            raise UnavailableError("The history can be read only while the cluster has a quorum.")
        if folder and not self._access.covers(path):
            return {"partial": True}
        span = Span(*prefix_range(path)) if folder else Span.of_key(path)
        if unchanged := maybe_unchanged(self._client, [span], since):
            return unchanged
        now = self._client.range(span.start, count_only=True).revision
        window = _FIRST_WINDOW
        while True:
            start = max(1, now - window)
            found = pipeline.history(
                self._client, prefix=path if folder else b"", key=b"" if folder else path,
                since=start, limit=limit + 1, progress=progress)
            if len(found.revisions) > limit or found.compacted or start == 1:
                break
            window *= _WINDOW_GROWTH
        return {
            "revision": now, "compacted": found.compacted, "more": len(found.revisions) > limit,
            "revisions": [{"revision": one.revision, **_summary(one)}
                          for one in found.revisions[:limit]]}

    def diff(self, path: Key, old: int, new: int, progress: Progress) -> Json:
        """Returns the keys of a folder that differ between two revisions."""
        return _summary(pipeline.compare_revisions(
            self._client, prefix=path, old=old, new=new, progress=progress))

    def rollback_preview(self, path: Key, to: int, progress: Progress) -> Json:
        """Returns what a rollback would change, and the revision that it was compared with."""
        plan = pipeline.plan_rollback(self._client, prefix=path, to=to, progress=progress)
        plan.check(**_ANY_DELETIONS)
        return {"revision": plan.revision, "warnings": plan.warnings, **_summary(plan.summary)}

    def rollback(self, path: Key, to: int, previewed_at: int) -> Json:
        """Makes exactly the changes of a preview, in one revision. Otherwise `done` is False."""
        plan = pipeline.plan_rollback(self._client, prefix=path, to=to)
        try:
            plan.apply(**_ANY_DELETIONS, if_revision=previewed_at)
        except pipeline.ConflictError:
            return {"done": False}
        return {"done": True}

    def export(
        self, path: Key, format: Literal["jsonl", "yaml", "json"], progress: Progress,
        revision: int = 0,
    ) -> BinaryIO:
        """Returns an anonymous file with a folder's keys, which `kvnode import` can read."""
        file = TemporaryFile()  # noqa: SIM115
        try:
            pipeline.export(self._client, file, prefix=path, format=format, revision=revision,
                            progress=progress)
        except BaseException:
            file.close()
            raise
        file.seek(0)
        return file


def _summary(summary: pipeline.Summary) -> Json:
    return {"added": summary.added, "changed": summary.changed, "deleted": summary.deleted,
            "keys": [{"action": action, "path": name_of(key)}
                     for action, key in summary.first_keys]}
