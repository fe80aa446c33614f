"""Keeps a file current: renders a revision, checks the result, replaces the file, and reloads.

Caller: cli/sidecar.

Invariants:
  1. The file is replaced only by a whole revision that has rendered and passed the check.
  2. A reload is due from before the file is replaced until the command succeeds. An empty file
     beside it records that, so it also holds across a restart.
"""

from __future__ import annotations

import logging
import os
import shlex
from contextlib import suppress
from dataclasses import dataclass
from errno import EBUSY
from functools import partial
from pathlib import Path

from kvnode.base.atomic_file import atomic_file, sync_and_close
from kvnode.base.backoff import Backoff
from kvnode.base.clock import random_fraction
from kvnode.base.errors import CallerError
from kvnode.base.safe_paths import real_path, remove_file, touch_file
from kvnode.client.mirror import REFRESH_SECONDS
from kvnode.client.shell import CommandError, run_action, run_check
from kvnode.client.threads import in_thread
from kvnode.sidecar.feed import Feed
from kvnode.sidecar.template import Template

PLACEHOLDER = "{file}"
BACKOFF = Backoff(1.0, 30.0)
"""The first and the longest pause before a failure is retried without a change of the keys."""

_log = logging.getLogger("kvnode")


@dataclass
class RenderedFile:
    """A file and how it is made.

    check, reload: shell commands, or "". PLACEHOLDER stands for the file with the new contents.
    seconds: how long each of them may take.
    mode: None keeps the file's mode, or gives a new file 0600.
    """

    template: Template
    path: Path
    check: str
    reload: str
    seconds: float
    mode: int | None

    async def update(self, feed: Feed) -> None:
        """Brings the file and its program up to date. Errors: CallerError."""
        revision, failures = feed.revision, []
        try:
            await self._write(feed)
        except (CallerError, OSError) as error:
            failures.append(f"{self.path} was not updated to revision {revision}: {_cause(error)}")
        try:
            if self.reload and os.path.lexists(self._reload_due):
                await run_action(_with_path(self.reload, str(self.path)), self.seconds)
                remove_file(self._reload_due)
        except CommandError as error:
            failures.append(f"{self.path} was replaced, but the reload {error}")
        except OSError as error:
            failures.append(f"cannot remove {self._reload_due}: {error.strerror}")
        if failures:
            raise CallerError("; ".join(failures))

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
                    _log.info("%s is in order again", self.path)
                pause, failures = REFRESH_SECONDS, 0
            await feed.wait_change(pause, settle)

    @property
    def _reload_due(self) -> Path:
        path = self.path
        with suppress(OSError):     # writing the file reports that
            path = real_path(path)
        return path.with_name(f".{path.name}.reload")

    def _holds(self, data: bytes) -> bool:
        with suppress(OSError):
            return (self.path.is_file() and self.path.read_bytes() == data
                    and self.mode in (None, self.path.stat().st_mode & 0o7777))
        return False

    async def _write(self, feed: Feed) -> None:
        contents = feed.take()
        data = await in_thread(partial(self.template.render, feed.prefix, contents.kvs))
        if not data.strip() and not feed.allow_empty:
            raise CallerError("the result is empty; pass --allow-empty if that is right")
        if not self._holds(data):
            await self._replace(data)
            _log.info("%s has revision %d", self.path, contents.revision)
        await feed.accept(contents)

    async def _replace(self, data: bytes) -> None:
        was_due = self._reload_due.exists()
        try:
            with atomic_file(self.path, shared=True, keep_access=True, mode=self.mode) as file:
                file.write(data)
                sync_and_close(file)    # the check may execute it
                if self.check:
                    await run_check(_with_path(self.check, file.name), self.seconds)
                if self.reload:
                    touch_file(self._reload_due)
        except OSError:
            if not was_due and not self._holds(data):
                remove_file(self._reload_due)
            raise


def _with_path(command: str, path: str) -> str:
    return command.replace(PLACEHOLDER, shlex.quote(path))


def _cause(error: Exception) -> str:
    if isinstance(error, CommandError):
        return f"the check {error}"
    if isinstance(error, OSError) and error.errno == EBUSY:
        return "a mounted file can't be replaced; mount its folder instead"
    return f"cannot write it: {error.strerror}" if isinstance(error, OSError) else str(error)
