"""History, diffs, undoing, exports and sizes. kvnode.pipeline does the work, as for the commands.

`progress` raises an error when the page has stopped waiting, which ends a long read.
"""

from collections.abc import Callable, Iterator
from functools import cache, partial
from hashlib import sha256
from heapq import nlargest
from operator import itemgetter
from tempfile import TemporaryFile
from typing import BinaryIO, Literal

import msgspec

from kvnode import pipeline
from kvnode.base.codes import Code
from kvnode.base.errors import CallerError, CompactedError, RequestError
from kvnode.base.limits import CONSOLE_PAGE_ENTRIES, TXN_OPS_DEFAULT
from kvnode.base.progress import Progress, no_progress
from kvnode.base.text.key_names import Key, name_of
from kvnode.client.browsing.readable_keys import EVERYTHING, KeySpan
from kvnode.client.client import Client
from kvnode.client.messages import as_folder, prefix_range
from kvnode.client.results import Event
from kvnode.console.access import Access, Json, maybe_unchanged
from kvnode.console.changed_keys import describe_changes, describe_summary, keys_of_revision
from kvnode.console.keys import describe_stamp
from kvnode.console.leases import unless_denied
from kvnode.pipeline.errors import CompactedReadError, TooLargeError
from kvnode.pipeline.reports.disk_usage import Size
from kvnode.pipeline.reports.history import diff_revisions
from kvnode.pipeline.store_reader import StoreReader

_ANY_DELETIONS: Json = {"max_deletes": "100%", "allow_empty_source": True}
"""Turns off the limits on deletions. They guard against an unnoticed mistake, but here the user
confirms a preview of exactly the changes that are written."""


class HistoryRoutes:
    """Each public method answers one request of the page."""

    def __init__(self, client: Client, access: Access) -> None:
        self._client = client
        self._access = access

    def revisions(
        self,
        path: Key,
        folder: bool,
        progress: Progress,
        limit: int = CONSOLE_PAGE_ENTRIES,
        since: int = 0,
        compacted: int = 0,
    ) -> Json:
        """Returns the newest revisions of a key or a folder, the newest first.

        since, compacted: the `revision` and `compacted` of the previous response.
        """
        prefix, key = _prefix_or_key(path, folder)
        if folder and not self._access.covers(path):
            return {"partial": True}
        span = KeySpan(*prefix_range(path)) if folder else KeySpan.of_key(path)
        unchanged = maybe_unchanged(self._client, [span], since)
        if unchanged and self._can_read(span.start, compacted or 1):  # a compaction is no change
            return unchanged
        now = self._client.range(span.start, count_only=True).revision
        history = pipeline.history(
            self._client, prefix=prefix, key=key, limit=limit + 1, warn=False, progress=progress
        )
        return {
            "revision": now,
            "compacted": history.compacted,
            "writable": self._access.writable(span),
            "more": len(history.revisions) > limit,
            "revisions": [
                {
                    "revision": revision.revision,
                    "stamp": describe_stamp(revision.stamp),
                    **describe_summary(revision),
                }
                for revision in history.revisions[:limit]
            ],
        }

    def deletions(self, path: Key, progress: Progress) -> Json:
        """Returns the subfolders and keys in which the user's grants had a deletion, newest first.

        A user with only a part of a folder needs their own histories, and a deleted one is listed
        nowhere else. `more` says that there are older ones.
        """
        revisions: dict[bytes, int] = {}
        for span in self._access.granted_parts(path):
            for events in self._events_since_compaction(span):
                for event in events:
                    if event.type == "DELETE":
                        name, slash, _ = event.kv.key.removeprefix(path).partition(b"/")
                        entry = path + name + slash
                        revisions[entry] = max(revisions.get(entry, 0), event.kv.mod_revision)
                # One more than a page shows that there are more.
                revisions = dict(
                    nlargest(CONSOLE_PAGE_ENTRIES + 1, revisions.items(), key=itemgetter(1))
                )
                progress("reading", 0, None)
        entries = [
            {
                "path": name_of(entry),
                "folder": entry != path and entry.endswith(b"/"),
                "revision": revision,
            }
            for entry, revision in revisions.items()
        ]
        return {
            "entries": entries[:CONSOLE_PAGE_ENTRIES],
            "more": len(entries) > CONSOLE_PAGE_ENTRIES,
        }

    def revision_keys(self, path: Key, revision: int, limit: int) -> Json:
        """Returns `limit` of the keys of a folder that one revision has changed."""
        return {"keys": keys_of_revision(self._client, as_folder(path), revision, limit)}

    def diff(
        self, path: Key, old: int, new: int, progress: Progress, limit: int = CONSOLE_PAGE_ENTRIES
    ) -> Json:
        """Counts the keys of a folder that differ between two revisions, and lists `limit`."""
        comparison = diff_revisions(self._client, as_folder(path), old, new, progress)
        summary = comparison.summary
        if len(summary.first_keys) == summary.total:  # a short list stays in the order of its keys
            return describe_summary(summary)
        return describe_changes(summary, comparison.changes, limit)

    def rollback_preview(
        self, path: Key, to: int, progress: Progress, limit: int = CONSOLE_PAGE_ENTRIES
    ) -> Json:
        """Returns what a rollback would change, and the revision that it was compared with.

        It lists `limit` keys. `too_large` says that the changes may not fit into one revision.
        """
        plan = pipeline.plan_rollback(self._client, prefix=path, to=to, progress=progress)
        return self._preview(plan, limit)

    def rollback(
        self, path: Key, to: int, previewed: str, message: str = "", may_split: bool = False
    ) -> Json:
        """Makes exactly the changes whose `digest` was `previewed`. Otherwise `done` is False.

        If they don't fit into one revision, `may_split` allows several. Without it, the response
        says `too_large`.
        """
        plan = partial(pipeline.plan_rollback, self._client, prefix=path, to=to)
        return _apply(plan, previewed, message, may_split)

    def revert_preview(
        self,
        path: Key,
        revision: int,
        progress: Progress,
        folder: bool = True,
        limit: int = CONSOLE_PAGE_ENTRIES,
    ) -> Json:
        """Like `rollback_preview`. If keys have changed since, it returns only `conflicts`."""
        try:
            return self._preview(self._plan_revert(path, folder, revision, progress), limit)
        except pipeline.ConflictError as error:
            return {"conflicts": list(error.details)}

    def revert(
        self,
        path: Key,
        revision: int,
        previewed: str,
        folder: bool = True,
        message: str = "",
        may_split: bool = False,
    ) -> Json:
        """Like `rollback`, but it undoes only what one revision did to the folder or the key."""
        plan = partial(self._plan_revert, path, folder, revision, no_progress)
        return _apply(plan, previewed, message, may_split)

    def delete_preview(self, path: Key, progress: Progress) -> Json:
        """Counts a folder's keys. `unrestorable` is one that the user could not bring back."""
        counted = self._client.range(path, prefix=True, count_only=True)
        key = self._maybe_unrestorable(path, counted.revision, progress)
        return {
            "count": counted.count,
            "revision": counted.revision,
            "unrestorable": key and name_of(key),
        }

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

    def _events_since_compaction(self, span: KeySpan) -> Iterator[list[Event]]:
        """After a compaction meanwhile, it yields some events again."""
        first = 1
        while True:
            try:
                yield from self._client.past_events(*span, start_revision=first)
            except CompactedError as error:
                first = error.revision
            else:
                return

    def _can_read(self, key: bytes, revision: int) -> bool:
        try:
            StoreReader(self._client, revision, keys_only=True).find([key])
        except CompactedReadError:
            return False
        return True

    def _maybe_unrestorable(self, path: Key, revision: int, progress: Progress) -> bytes | None:
        """To give a key its lease back, the user must be allowed to write all keys of the lease."""
        if self._access.writable(EVERYTHING) == "all":
            return None
        may_attach = cache(self._may_attach)
        # With values, or etcd 3.7 would leave out the leases.
        for page in StoreReader(self._client, revision).pages(*prefix_range(path)):
            for stored in page:
                if stored.lease and not may_attach(stored.lease):
                    return stored.key
            progress("reading", 0, None)
        return None

    def _may_attach(self, lease: int) -> bool:
        found = unless_denied(partial(self._client.time_to_live, lease, keys=True))
        return found is not None and all(
            self._access.writable(KeySpan.of_key(key)) == "all" for key in found.keys
        )

    def _plan_revert(
        self, path: Key, folder: bool, revision: int, progress: Progress
    ) -> pipeline.Plan:
        prefix, key = _prefix_or_key(path, folder)
        return pipeline.plan_revert(
            self._client, revision, prefix=prefix, key=key, progress=progress
        )

    def _preview(self, plan: pipeline.Plan, limit: int) -> Json:
        # etcd does not tell its limits. If they are not the default, the write finds out.
        too_large = plan.summary.total > TXN_OPS_DEFAULT and self._client.store_identity().is_etcd
        try:
            plan.check(**_ANY_DELETIONS)
        except TooLargeError:
            too_large = True
        return {
            "revision": plan.revision,
            "digest": _digest(plan),
            "warnings": plan.warnings,
            "too_large": too_large,
            **describe_changes(plan.summary, plan.changes(), limit),
        }


def _prefix_or_key(path: Key, folder: bool) -> tuple[bytes, bytes]:
    """Returns the pipeline's arguments `prefix` and `key`. If both are empty, it takes all keys."""
    if not (path or folder):
        raise CallerError("a key can't be empty")
    return (path, b"") if folder else (b"", path)


def _digest(plan: pipeline.Plan) -> str:
    """Identifies the changes. A revision can't: a lease may end without making a new one."""
    digest = sha256()
    for change in plan.changes():
        digest.update(msgspec.msgpack.encode(change))
    return digest.hexdigest()


def _apply(
    make_plan: Callable[[], pipeline.Plan], previewed: str, message: str, may_split: bool
) -> Json:
    try:
        plan = make_plan()
        if _digest(plan) != previewed:
            return {"done": False}
        apply = partial(plan.apply, **_ANY_DELETIONS, if_revision=plan.revision, message=message)
        try:
            result = apply()
        except TooLargeError:
            if not may_split:
                return {"done": False, "too_large": True}
            result = apply(atomic=False)
    except pipeline.ConflictError:
        return {"done": False}
    except RequestError as error:
        if error.code != Code.LEASE_NOT_FOUND:
            raise
        return {"done": False}
    # Without a change, someone else has made the same undo meanwhile.
    return {"done": result.total > 0, "message_lost": result.message_lost}


def _size(size: Size) -> Json:
    return {
        "path": name_of(size.key),
        "keys": size.keys,
        "live_bytes": size.live_bytes,
        "history_bytes": size.history_bytes,
        "writes": size.writes,
    }
