"""Keeps files current: renders a revision, checks the results, replaces the files, and reloads.

Caller: cli/sidecar.

Invariants:
  1. No file is replaced until all have rendered from one whole revision, and passed the check.
  2. A reload is due from before a file is replaced until the command succeeds. An empty file
     beside the first file records that, so it also holds across a restart.
  3. No reload meets files of two revisions. A crash between two renames can leave such files, so
     several files are reloaded only after an update that has succeeded.
"""

from __future__ import annotations

import logging
import os
import re
import shlex
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from errno import EBUSY
from functools import partial
from pathlib import Path

from kvnode.base.atomic_file import atomic_file, fsync_dir, sync_and_close
from kvnode.base.backoff import Backoff
from kvnode.base.clock import random_fraction
from kvnode.base.errors import CallerError, UnavailableError
from kvnode.client.mirror import REFRESH_SECONDS
from kvnode.client.mirror_cache import Contents
from kvnode.client.shell import CommandError, run_action, run_check
from kvnode.client.threads import in_thread
from kvnode.sidecar.feed import Feed
from kvnode.sidecar.template import Template

PLACEHOLDER = re.compile(r"\{file([0-9]*)\}")
BACKOFF = Backoff(1.0, 30.0)
"""The first and the longest pause before a failure is retried without a change of the keys."""

_log = logging.getLogger("kvnode")


async def render_text(template: Template, feed: Feed, contents: Contents) -> bytes:
    """Renders what `feed.take` has returned. Errors: CallerError."""
    data = await in_thread(partial(template.render, feed.prefix, contents.kvs))
    if not data.strip() and not feed.allow_empty:
        raise CallerError(
            f"{template.path}: the result is empty; pass --allow-empty if that is right")
    return data


@dataclass
class RenderedFiles:
    """Files that belong together, and how they are made.

    check, reload: shell commands, or "". In them, {file1}, {file2} and so on stand for the files
        with the new contents. {file} is the first.
    seconds: how long each of them may take.
    mode: None keeps a file's mode, or gives a new file 0600.
    """

    templates: dict[Path, Template]
    check: str
    reload: str
    seconds: float
    mode: int | None

    def __str__(self) -> str:
        return ", ".join(map(str, self.templates))

    async def update(self, feed: Feed) -> None:
        """Brings the files and their program up to date. Errors: CallerError."""
        revision, failures = feed.revision, []
        try:
            await self._write(feed)
        except (CallerError, OSError) as error:
            failures.append(f"cannot update {self} to revision {revision}: {_cause(error)}")
        may_be_mixed = bool(failures) and len(self.templates) > 1
        try:
            if self.reload and not may_be_mixed and os.path.exists(self._reload_due):
                await run_action(_with_paths(self.reload, list(self.templates)), self.seconds)
                self._reload_due.unlink(missing_ok=True)
        except CommandError as error:
            failures.append(f"updated {self}, but the reload {error}")
        except OSError as error:
            failures.append(f"cannot remove {self._reload_due}: {error.strerror}")
        if failures:
            raise CallerError("; ".join(failures))

    def keep(self, outage: UnavailableError, allow_empty: bool) -> None:
        """Warns that the files stay as they are. Errors: UnavailableError if one is missing."""
        for path in self.templates:
            data = _read(path)
            if data is None or not (data.strip() or allow_empty):
                raise UnavailableError(f"{outage}; and {path} has no earlier contents to keep")
        _log.warning("Warning: keeping %s, which may be stale: %s", self, outage)

    async def follow(self, feed: Feed, settle: float) -> None:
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
                    _log.info("%s: in order again", self)
                pause, failures = REFRESH_SECONDS, 0
            await feed.wait_change(pause, settle)

    @property
    def _reload_due(self) -> Path:
        path = Path(os.path.realpath(next(iter(self.templates))))
        return path.with_name(f".{path.name}.reload")

    def _holds(self, path: Path, data: bytes) -> bool:
        return _read(path) == data and self.mode in (None, path.stat().st_mode & 0o7777)

    async def _write(self, feed: Feed) -> None:
        contents, changed = feed.take(), {}
        for path, template in self.templates.items():
            data = await render_text(template, feed, contents)
            if not self._holds(path, data):
                changed[path] = data
        if changed:
            await self._replace(changed)
        for path in changed:
            _log.info("%s has revision %d", path, contents.revision)

    async def _replace(self, changed: dict[Path, bytes]) -> None:
        was_due = self._reload_due.exists()
        before = {path: _read(path) for path in changed}
        try:
            with ExitStack() as renames:
                staged = {path: renames.enter_context(self._staged(path, data))
                          for path, data in changed.items()}
                if self.check:
                    paths = [staged.get(path, path) for path in self.templates]
                    await run_check(_with_paths(self.check, paths), self.seconds)
                if self.reload:
                    self._reload_due.touch()
        except OSError:
            for path, data in before.items():
                if data != changed[path] and _read(path) == changed[path]:
                    self._restore(path, data)
            if not was_due:
                self._reload_due.unlink(missing_ok=True)
            raise
        for folder in {path.parent for path in staged.values()}:
            fsync_dir(folder)   # only now, so that the renames follow each other closely

    def _restore(self, path: Path, data: bytes | None) -> None:
        if data is None:
            os.unlink(os.path.realpath(path))
        else:
            with self._staged(path, data):
                pass

    @contextmanager
    def _staged(self, path: Path, data: bytes) -> Iterator[Path]:
        """Yields a hidden file with `data`, which replaces `path` at the end of the block."""
        # A check may need the extension. But a program that reads a folder may look for it too.
        suffix = path.suffix if self.check else ""
        real = os.path.realpath(path)
        with atomic_file(real, shared=True, sync_folder=False, suffix=suffix) as file:
            file.write(data)
            sync_and_close(file)    # the check may execute it
            with suppress(FileNotFoundError):
                _copy_access(real, file.name)
            if self.mode is not None:
                os.chmod(file.name, self.mode)
            yield Path(file.name)


def _read(path: Path) -> bytes | None:
    """Returns None if there is no regular file. Errors: OSError."""
    return path.read_bytes() if path.is_file() else None


def _copy_access(path: str, staged: str) -> None:
    """Gives the staged file the owner, the mode and the ACL of the file at `path`."""
    old, new = os.stat(path), os.stat(staged)
    if (old.st_uid, old.st_gid) != (new.st_uid, new.st_gid):
        try:
            os.chown(staged, old.st_uid, old.st_gid)
        except PermissionError:
            raise CallerError(f"only root can keep the owner of {path}, {old.st_uid}:{old.st_gid}; "
                              "give the file to the user who renders it") from None
    shutil.copystat(path, staged)
    os.utime(staged)


def _with_paths(command: str, paths: list[Path]) -> str:
    return PLACEHOLDER.sub(lambda found: shlex.quote(str(paths[int(found[1] or 1) - 1])), command)


def _cause(error: Exception) -> str:
    if isinstance(error, CommandError):
        return f"the check {error}"
    if not isinstance(error, OSError):
        return str(error)
    if error.errno == EBUSY:
        return "a mounted file can't be replaced; mount its folder instead"
    return f"cannot write {error.filename or 'a file'}: {error.strerror}"
