"""Finds the keys of etcd's v2 API, which a migration would lose.

etcd 3.5 keeps them outside its database, so no snapshot has them. They are in the folder /1 of the
v2 store, which is the latest `.snap` file plus the v2 requests in the WAL after it. Later versions
don't start with such keys.

Invariant: a key counts unless it is certainly gone. The WAL does not show whether a condition held,
so a conditional write counts, and a conditional delete does not. Nor does a TTL.
"""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from kvnode.base.errors import CallerError, CorruptionError
from kvnode.etcd_files.membership import V2_REQUEST, children, open_v2_store, snapshot_files
from kvnode.etcd_files.wal import ENTRY_NORMAL, EtcdEntry, read_log, read_message

KEYS_FOLDER = "/1"
_ADVICE = "`kvnode migrate` with --drop-v2-keys goes on without them"


def refuse_v2_keys(snap: Path, wal: Path, applied: int = 0) -> None:
    """Checks that these folders of an etcd 3.5 have no v2 keys. Errors: CallerError, OSError.

    applied: the last entry in the database. Without any `.snap` file, the WAL may begin there.
    """
    keys = _maybe_keys(snap, wal, applied)
    if keys is None:
        raise CallerError(
            f"etcd may have keys of the v2 API, but {snap} has no intact .snap file that its WAL "
            f"continues. {_ADVICE}"
        )
    if keys:
        raise CallerError(
            f"etcd has keys of the v2 API, which kvnode can't keep: {min(keys)[:200]!r}, "
            f"{len(keys)} in all. Copy them to v3 and delete them, or else {_ADVICE}"
        )


def _maybe_keys(snap: Path, wal: Path, applied: int) -> set[str] | None:
    files = snapshot_files(snap)
    for start in sorted({0, *files}, reverse=True) if files else (0, applied):
        with suppress(CorruptionError):  # etcd also falls back to an older snapshot
            keys: set[str] = set()
            if start in files:
                with open_v2_store(files[start]) as (root, _):
                    keys.update(_paths_in(children(root, KEYS_FOLDER[1:])))
            for entry in read_log(wal, start, wanted=_may_be_about_keys).entries:
                _apply(entry, keys)
            return {key.removeprefix(KEYS_FOLDER) for key in keys}
    return None


def _paths_in(folder: dict[str, Any]) -> Iterator[str]:
    for node in folder.values():
        if node.get("Children") is None:
            yield str(node["Path"])
        yield from _paths_in(children(node))


def _may_be_about_keys(entry: EtcdEntry) -> bool:
    """A v2 request has its path after an ID and a method, which take at most 21 bytes."""
    return entry.type == ENTRY_NORMAL and KEYS_FOLDER.encode() in entry.data[:30]


def _apply(entry: EtcdEntry, keys: set[str]) -> None:
    request = read_message(entry.data, V2_REQUEST)
    method = request.string("method")
    path = request.string("path").decode(errors="replace")
    if not f"{path}/".startswith(f"{KEYS_FOLDER}/"):
        return
    if method in (b"PUT", b"POST") and not request.integer("dir"):
        # A POST adds a key below the path, and etcd chooses its name.
        keys.add(path if method == b"PUT" else f"{path}/")
    elif method == b"DELETE" and not (
        request.string("prev_value") or request.integer("prev_index")
    ):
        keys.discard(path)
        if request.integer("recursive"):
            keys -= {key for key in keys if key.startswith(f"{path}/")}
