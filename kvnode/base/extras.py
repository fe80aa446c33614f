"""Checks for optional dependencies.

Without extras, pip installs only what a client needs. Other parts of kvnode call `need` when they
are imported, so that the error shows the command that installs the rest.
"""

import re
import shlex
import sys
from collections.abc import Iterator
from importlib.util import find_spec

from kvnode.base.errors import CallerError


class MissingExtraError(CallerError, ImportError):
    """The dependencies of this part of kvnode are not installed."""


def need(extra: str, package: str, what: str) -> None:
    """Raises MissingExtraError unless `package`, which belongs to `extra`, is installed."""
    if find_spec(package) is None:
        # The command leaves out kvnode itself: pip could fetch someone else's package of that name.
        command = [sys.executable, "-m", "pip", "install", *sorted(set(_requirements(extra)))]
        raise MissingExtraError(
            f"{what} needs the packages of the extra `{extra}`; install them: {shlex.join(command)}"
        )


def _requirements(extra: str) -> Iterator[str]:
    """Yields the requirements of an extra, and of the extras that it includes."""
    from importlib.metadata import requires  # its import would slow down every command

    for line in requires("kvnode") or ():
        requirement, is_in_extra = re.subn(f'(;| and) extra == "{extra}"$', "", line)
        if not is_in_extra:
            continue
        if included := re.fullmatch(r"kvnode\[(.+)\]", requirement):
            for name in included[1].split(","):
                yield from _requirements(name)
        else:
            yield requirement


def need_node_extensions() -> None:
    """Raises MissingExtraError if this is a build for clients only (see setup.py)."""
    if find_spec("kvnode._core.storage.lmdb_store") is None:
        raise MissingExtraError(
            "this installation has only the client: a node, and the commands that read its files, "
            "run only on Linux, in a build without KVNODE_CLIENT_ONLY"
        )


def explain_import_error(error: ImportError) -> None:
    """Raises MissingExtraError if a client's command has imported something that a node has."""
    name = error.name or ""
    if name.startswith("kvnode."):
        need_node_extensions()
    elif name in ("google", "google.protobuf", "shtab", "yaml"):
        need("server", name, "this command")
