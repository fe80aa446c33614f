"""Keeps a file current: renders a revision, checks the result, replaces the file, and reloads.

Caller: cli/follow.

Invariants:
  1. The file is replaced only by a whole revision that has rendered and passed the check.
  2. A reload is due from before the file is replaced until the command succeeds. A marker beside
     the file records that, so it also holds across a restart.
"""

from __future__ import annotations

import logging
import shlex
from contextlib import suppress
from dataclasses import dataclass
from errno import EBUSY
from functools import partial
from pathlib import Path

from kvnode.base.errors import CallerError
from kvnode.base.staged_file import staged_file
from kvnode.client.mirror import REFRESH_SECONDS
from kvnode.client.shell import CommandError, run_action, run_check
from kvnode.client.threads import in_thread
from kvnode.follow.feed import Feed
from kvnode.follow.template import Template

PLACEHOLDER = "{file}"
PAUSE_SECONDS = 1.0, 30.0
"""The first and the longest pause before a failure is retried without a change of the keys."""

_log = logging.getLogger("kvnode")


@dataclass
class RenderedFile:
    """A file and how it is made.

    check, reload: shell commands, or "". PLACEHOLDER stands for the file with the new contents.
    seconds: how long each of them may take.
    mode: see `staged_file`.
    """

    template: Template
    path: Path
    check: str
    reload: str
    seconds: float
    mode: int | None

    async def update(self, feed: Feed) -> None:
        """Brings the file and its program up to date. Errors: CallerError."""
        revision = feed.revision
        try:
            contents = feed.take()
            data = await in_thread(partial(self.template.render, feed.prefix, contents.kvs))
            if not data.strip() and not feed.allow_empty:
                raise CallerError("the result is empty; pass --allow-empty if that is right")
            if not self._holds(data):
                await self._replace(data)
                _log.info("%s has revision %d", self.path, revision)
        except (CallerError, OSError) as error:
            raise CallerError(
                f"{self.path} was not updated to revision {revision}: {_cause(error)}") from None
        await feed.accept(contents)
        if self.reload and self._marker.exists():
            try:
                await run_action(_with_path(self.reload, str(self.path)), self.seconds)
                self._marker.unlink(missing_ok=True)
            except (CommandError, OSError) as error:
                raise CallerError(f"{self.path} is current, but the reload {error}") from None

    async def follow(self, feed: Feed, settle: float) -> None:
        """Calls `update` after each change, and again after a failure, until it is cancelled."""
        pause = PAUSE_SECONDS[0]
        failed = False
        while True:
            try:
                await self.update(feed)
            except CallerError as error:
                _log.error("Error: %s", error)
                pause = min(2 * pause, PAUSE_SECONDS[1]) if failed else PAUSE_SECONDS[0]
                failed = True
            else:
                if failed:
                    _log.info("%s is in order again", self.path)
                pause, failed = REFRESH_SECONDS, False
            await feed.wait_change(pause, settle)

    @property
    def _marker(self) -> Path:
        path = self.path.resolve()
        return path.with_name(f".{path.name}.reload")

    def _holds(self, data: bytes) -> bool:
        with suppress(OSError):
            return (self.path.is_file() and self.path.read_bytes() == data
                    and self.mode in (None, self.path.stat().st_mode & 0o7777))
        return False

    async def _replace(self, data: bytes) -> None:
        with staged_file(str(self.path), data, self.mode) as staged:
            if self.check:
                await run_check(_with_path(self.check, staged), self.seconds)
            if self.reload:
                self._marker.touch()


def _with_path(command: str, path: str) -> str:
    return command.replace(PLACEHOLDER, shlex.quote(path))


def _cause(error: Exception) -> str:
    if isinstance(error, CommandError):
        return f"the check {error}"
    if isinstance(error, OSError) and error.errno == EBUSY:
        return "a mounted file can't be replaced; mount its folder instead"
    return f"cannot write it: {error.strerror}" if isinstance(error, OSError) else str(error)
