"""Builds commands that a user can paste into a shell, above all the one that undoes a write."""

import os
import shlex
from collections.abc import Iterable

from kvnode.cli.flags import Args
from kvnode.cli.global_flags import GLOBAL

_LEFT_OUT = ("password", "auth_jwt_token", "write_out")


def undo_command(
    args: Args, revisions: list[int], prefix: bytes, digest: str, *, atomic: bool
) -> str:
    """Returns the revert for some revisions. `prefix` and `digest` may be empty."""
    words = ["revert", *_as_ranges(revisions)]
    if prefix and b"\0" not in prefix:  # no argument can hold a NUL
        words += ["--prefix", os.fsdecode(prefix)]
    if not atomic:
        words.append("--no-atomic")
    if digest:
        words += ["--digest", digest]
    return command_line(args, *words)


def command_line(args: Args, *arguments: str, key: str = "") -> str:
    """Returns `kvnode ARGUMENTS KEY` with the connection flags of `args`, but without secrets."""
    words = ["kvnode", *arguments]
    for flag in GLOBAL:
        value = getattr(args, flag.name)
        if value is not None and flag.name not in _LEFT_OUT:
            shown = value.partition(":")[0] if flag.name == "user" else value
            words.append(f"{flag.spellings[-1]}={shown}")
    if key:
        words += ["--", key] if key.startswith("-") else [key]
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
    if word.isprintable() and "##" not in word:
        return shlex.quote(word)
    escaped = (
        chr(byte) if bytes([byte]).isalnum() or byte in b"/.-_=" else f"\\{byte:03o}"
        for byte in os.fsencode(word)
    )
    return f"$'{''.join(escaped)}'"
