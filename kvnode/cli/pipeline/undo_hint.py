"""Builds the command that undoes a write, as one line for a shell. Caller: apply_plan."""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterable

from kvnode.cli.flags import Args
from kvnode.cli.global_flags import GLOBAL
from kvnode.pipeline import Result
from kvnode.pipeline.errors import one_line

_LEFT_OUT = ("password", "auth_jwt_token", "write_out")


def undo_command(args: Args, result: Result) -> str | None:
    """Returns the revert for a result, with the same connection flags but without secrets."""
    if not result.total:
        return None
    words = ["kvnode", "revert", *_as_ranges(result.revisions)]
    if result.prefix and b"\0" not in result.prefix:  # no argument can hold a NUL
        words += ["--prefix", os.fsdecode(result.prefix)]
    if args.no_atomic:
        words.append("--no-atomic")
    words += ["--digest", result.digest]
    for flag in GLOBAL:
        value = getattr(args, flag.name)
        if value is not None and flag.name not in _LEFT_OUT:
            shown = value.partition(":")[0] if flag.name == "user" else value
            words.append(f"{flag.spellings[-1]}={shown}")
    return " ".join(map(_quote, words))


def _as_ranges(revisions: Iterable[int]) -> list[str]:
    """Turns 4, 5, 6, 9 into "4-6", "9"."""
    runs: list[list[int]] = []
    for revision in revisions:
        if runs and revision == runs[-1][-1] + 1:
            runs[-1].append(revision)
        else:
            runs.append([revision])
    return [f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs]


def _quote(word: str) -> str:
    """A word that a terminal or a CI runner would obey gets the shell's escapes: $'a\\012b'."""
    if one_line(word) == word:
        return shlex.quote(word)
    escaped = (
        chr(byte) if bytes([byte]).isalnum() or byte in b"/.-_=" else f"\\{byte:03o}"
        for byte in os.fsencode(word)
    )
    return f"$'{''.join(escaped)}'"
