"""Keeps files current: renders a revision, checks the results, replaces the files, and reloads.

This is `kvnode render`, for programs that read their settings from files. Templates turn keys into
text. The check and the reload are the operator's commands, such as `nginx -t -c {file}` and
`nginx -s reload`.

Invariants:
  1. No file is replaced until all have rendered from one whole revision, and passed the check.
  2. A reload is due from before a file is replaced until the command succeeds. An empty file
     beside the first file records that, so it also holds across a restart.
  3. No reload sees files of two revisions. A crash between two renames can leave such files, so
     several files are reloaded only after an update that has succeeded.
"""

import logging
import os
import re
import shlex
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from errno import EBUSY
from functools import partial
from pathlib import Path
from typing import NamedTuple, Protocol

from kvnode.base.backoff import Backoff
from kvnode.base.errors import CallerError, UnavailableError
from kvnode.base.files.atomic_file import atomic_file, mark_in_use, remove_leftovers, sync_and_close
from kvnode.base.files.file_types import exists
from kvnode.base.files.safe_paths import (
    Location,
    closing_fd,
    locate,
    real_path,
    remove_file,
    touch_file,
)
from kvnode.base.system.clock import random_fraction
from kvnode.client.concurrency.threads import in_thread
from kvnode.client.recipes.mirror import REFRESH_SECONDS
from kvnode.client.recipes.mirror_cache import Contents
from kvnode.client.recipes.shell_command import CommandError, run_action, run_check
from kvnode.client.results import KeyValue
from kvnode.sidecar.key_feed import KeyFeed

PLACEHOLDER = re.compile(r"\{file([0-9]*)\}")
BACKOFF = Backoff(1.0, 30.0)
"""The first and the longest pause before a failure is retried without a change of the keys."""

_log = logging.getLogger("kvnode")


class Renderer(Protocol):
    """Turns keys into the contents of a file: a `Template`, or `TypedJson`. Errors: CallerError."""

    def render(self, prefix: bytes, kvs: Collection[KeyValue]) -> bytes: ...

    def read_again(self) -> Renderer: ...


async def render_text(template: Renderer, feed: KeyFeed, contents: Contents) -> bytes:
    """Renders what `feed.take` has returned. Errors: CallerError."""
    data = await in_thread(partial(template.render, feed.prefix, contents.kvs))
    if not data.strip() and not feed.allow_empty:
        raise CallerError(f"{template}: the result is empty; pass --allow-empty if that is right")
    return data


class _FileChange(NamedTuple):
    path: Path
    location: Location
    old: bytes | None
    new: bytes


@dataclass
class RenderedFiles:
    """Files that belong together, and how they are made.

    check, reload: shell commands, or "". In them, {file1}, {file2} and so on stand for the files
        with the new contents. {file} is the first.
    seconds: how long each of them may take.
    mode: None keeps a file's mode, or gives a new file 0600.
    """

    templates: dict[Path, Renderer]
    check: str
    reload: str
    seconds: float
    mode: int | None

    def __str__(self) -> str:
        return ", ".join(map(str, self.templates))

    async def update(self, feed: KeyFeed) -> None:
        """Brings the files and their program up to date. Errors: CallerError."""
        revision = feed.revision
        failures = []
        try:
            await self._write(feed)
        except (CallerError, OSError) as error:
            failures.append(f"cannot update {self} to revision {revision}: {_cause(error)}")
        may_be_mixed = bool(failures) and len(self.templates) > 1
        try:
            if self.reload and not may_be_mixed and os.path.lexists(self._reload_marker):
                await run_action(_with_paths(self.reload, list(self.templates)), self.seconds)
                remove_file(self._reload_marker)
        except CommandError as error:
            failures.append(f"updated {self}, but the reload {error}")
        except OSError as error:
            failures.append(f"cannot remove {self._reload_marker}: {error.strerror}")
        if failures:
            raise CallerError("; ".join(failures))

    def read_templates(self) -> None:
        """Reads all templates again. If one is invalid, it logs that, and keeps all old ones."""
        try:
            self.templates = {path: old.read_again() for path, old in self.templates.items()}
        except CallerError as error:
            _log.error("Error: %s; the earlier templates stay in use until the next SIGHUP", error)

    def keep(self, outage: UnavailableError, allow_empty: bool) -> None:
        """Warns that the files stay as they are.

        Errors: UnavailableError if one is missing or empty; OSError.
        """
        for path in self.templates:
            data = None
            with suppress(FileNotFoundError), locate(path) as location:
                data = _read(location)
            if data is None or not (data.strip() or allow_empty):
                raise UnavailableError(
                    f"{outage}; and {path} has no earlier contents to keep"
                ) from outage
        _log.warning("Warning: keeping %s, which may be stale: %s", self, outage)

    async def follow(self, feed: KeyFeed, settle: float) -> None:
        """Calls `update` after each change, and again after a failure, until it is cancelled."""
        failures = 0
        while True:
            try:
                await self.update(feed)
            except CallerError as error:
                _log.error("Error: %s", error)
                pause = BACKOFF.pause(failures, random_fraction())
                failures += 1
            else:
                if failures:
                    _log.info("%s: recovered from the error", self)
                pause = REFRESH_SECONDS
                failures = 0
            await feed.wait_change(pause, settle)

    @property
    def _reload_marker(self) -> Path:
        path = next(iter(self.templates))
        with suppress(OSError):  # writing the file reports that
            path = real_path(path)
        return path.with_name(f".{path.name}.reload")

    async def _write(self, feed: KeyFeed) -> None:
        contents = feed.take()
        changes = []
        with ExitStack() as opened:
            for path, template in self.templates.items():
                remove_leftovers(path, self._suffix(path))
                new = await render_text(template, feed, contents)
                location = opened.enter_context(locate(path))
                old = _read(location)
                if old != new or self.mode not in (None, path.stat().st_mode & 0o7777):
                    changes.append(_FileChange(path, location, old, new))
            if changes:
                await self._replace(changes)
            for change in changes:
                change.location.sync_folder()  # only now, so that the renames are close together
                _log.info("%s has revision %d", change.path, contents.revision)

    async def _replace(self, changes: list[_FileChange]) -> None:
        was_due = exists(self._reload_marker)
        try:
            with ExitStack() as renames:
                staged = {
                    change.path: renames.enter_context(self._staged(change, change.new))
                    for change in changes
                }
                if self.check:
                    paths = [staged.get(path, path) for path in self.templates]
                    await run_check(_with_paths(self.check, paths), self.seconds)
                if self.reload:
                    touch_file(self._reload_marker)
        except OSError:
            for change in changes:
                was_replaced = change.old != change.new and _read(change.location) == change.new
                if was_replaced:
                    self._undo(change)
            if not was_due:
                remove_file(self._reload_marker)
            raise

    def _undo(self, change: _FileChange) -> None:
        if change.old is None:
            remove_file(change.location.path)
        else:
            with self._staged(change, change.old):
                pass
        change.location.sync_folder()

    @contextmanager
    def _staged(self, change: _FileChange, data: bytes) -> Iterator[Path]:
        """Yields a hidden file with `data`, which replaces the real one at the end of the block."""
        with (
            ExitStack() as opened,
            atomic_file(
                change.location,
                shared=True,
                sync_folder=False,
                keep_access=True,
                mode=self.mode,
                suffix=self._suffix(change.path),
            ) as file,
        ):
            file.write(data)
            staged = change.location.beside(Path(file.name).name)
            reader = opened.enter_context(closing_fd(staged.open(os.O_RDONLY | os.O_NONBLOCK)))
            sync_and_close(file)  # the check may execute it
            mark_in_use(reader)
            yield staged.path

    def _suffix(self, path: Path) -> str:
        """Returns the extension of the hidden file.

        Only a check needs one. A program that reads a whole folder might load such a file.
        """
        return path.suffix if self.check else ""


def _read(location: Location) -> bytes | None:
    """Returns None if there is no regular file. It follows no link, because `_undo` would copy
    another user's secret. Errors: OSError."""
    if location.status() is None or location.is_special():
        return None
    with open(location.open(os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
        return file.read()


def _with_paths(command: str, paths: list[Path]) -> str:
    def quoted_path(placeholder: re.Match[str]) -> str:
        number = int(placeholder[1] or 1)  # {file} is {file1}
        return shlex.quote(str(paths[number - 1].absolute()))

    return PLACEHOLDER.sub(quoted_path, command)


def _cause(error: Exception) -> str:
    if isinstance(error, CommandError):
        return f"the check {error}"
    if not isinstance(error, OSError):
        return str(error)
    if error.errno == EBUSY:
        return "a mounted file can't be replaced; mount its folder instead"
    return f"cannot write {error.filename or 'a file'}: {error.strerror}"
