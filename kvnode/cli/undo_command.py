"""Builds the command that undoes a write, as one line for a shell. Caller: cli/pipeline."""

from __future__ import annotations

import os
import shlex
from itertools import groupby

from kvnode.cli.flags import Args
from kvnode.cli.session import GLOBAL
from kvnode.pipeline import Result
from kvnode.pipeline.errors import one_line

_LEFT_OUT = ("password", "auth_jwt_token", "write_out")


def undo_command(args: Args, result: Result) -> str | None:
    """Returns the revert for a result, with the same connection flags but without secrets."""
    if not result.total:
        return None
    words = ["kvnode", "revert"]
    for _, run in groupby(enumerate(result.revisions), lambda pair: pair[1] - pair[0]):
        first, *others = (revision for _, revision in run)      # consecutive revisions
        words.append(f"{first}-{others[-1]}" if others else str(first))
    if result.prefix and b"\0" not in result.prefix:    # no argument can hold a NUL
        words += ["--prefix", os.fsdecode(result.prefix)]
    if args.no_atomic:
        words.append("--no-atomic")
    words += ["--digest", result.digest]
    for flag in GLOBAL:
        if (value := getattr(args, flag.name)) is not None and flag.name not in _LEFT_OUT:
            shown = value.partition(":")[0] if flag.name == "user" else value
            words.append(f"{flag.spellings[-1]}={shown}")
    return " ".join(map(_quote, words))


def _quote(word: str) -> str:
    """A word that a terminal or a CI runner would obey gets the shell's escapes: $'a\\012b'."""
    if one_line(word) == word:
        return shlex.quote(word)
    escaped = (chr(byte) if bytes([byte]).isalnum() or byte in b"/.-_=" else f"\\{byte:03o}"
               for byte in os.fsencode(word))
    return f"$'{''.join(escaped)}'"
