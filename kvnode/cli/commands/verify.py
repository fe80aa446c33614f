"""The `verify` and `wal` commands, which inspect the files of a stopped node."""

import sys
from contextlib import suppress
from pathlib import Path

from kvnode.base.errors import REPLACE_MEMBER, SALVAGE, CorruptionError, DiskError
from kvnode.base.files.file_types import exists, is_folder
from kvnode.base.text.sizes import format_size
from kvnode.cli.fault import EXIT_ARGS, EXIT_ERROR, Fault
from kvnode.cli.flags import Args, command, positional
from kvnode.cli.global_flags import SIMPLE_OR_JSON
from kvnode.cli.output.stdio import report, write_line

_FINDINGS_SHOWN = 20


@command("DATA-DIR")
def verify(args: Args) -> int:
    """Checks all files of a stopped node, and exits with 1 if one is corrupt.

    # Check a node's data after a disk error
    kvnode verify /var/lib/kvnode

    After a crash, the database may be behind the WAL. That is not corruption: the node catches up
    when it starts.
    """
    root = _given_directory(args)
    state = root / "member" / "state"
    if not is_folder(state):
        raise Fault(f"{state} is missing: is {root} a kvnode data directory?", EXIT_ARGS)
    intact = _verify_small_files(root), _verify_state(root), _verify_wal(root)
    return 0 if all(intact) else EXIT_ERROR


def _fitted(root: Path, text: str) -> str:
    from kvnode.server.bootstrap.corruption import with_fitting_remedy
    from kvnode.server.process import NodeLayout

    return with_fitting_remedy(NodeLayout(str(root)), text)


def _verify_small_files(root: Path) -> bool:
    from kvnode.server.bootstrap.corruption import small_file_findings
    from kvnode.server.process import NodeLayout

    findings = list(small_file_findings(NodeLayout(str(root))))
    for finding in findings:
        report(_fitted(root, f"files: corrupt: {finding}"))
    return not findings


def _verify_state(root: Path) -> bool:
    from kvnode._core.state.fsck import ExitOnCrash
    from kvnode.storage import scrub

    advice = f"       If this is the only member, {SALVAGE}"
    try:
        with ExitOnCrash(f"state: corrupt: reading the database crashes\n{advice}\n".encode()):
            result = scrub.verify(root / "member" / "state")
    except CorruptionError as error:
        report(_fitted(root, f"state: corrupt: {error}"))
        report(advice)
        return False
    if not result.ok:
        report(f"state: corrupt: {len(result.findings)} findings")
        for finding in result.findings[:_FINDINGS_SHOWN]:
            report(f"       {finding}")
        report(advice)
        return False
    totals = result.totals
    write_line(
        f"state: intact: generation {result.generation}, applied index {result.index}, "
        f"{totals.keys} keys ({totals.deleted_keys} deleted), {totals.records} records, "
        f"{format_size(result.used_bytes)}"
    )
    return True


def _verify_wal(root: Path) -> bool:
    from kvnode.storage.disk.real_disk import RealDisk
    from kvnode.storage.wal import tools

    folder = _wal_folder(root)
    result = tools.verify(RealDisk(), str(folder), _flushed_index(folder))
    show = write_line if result.ok else report
    show(_fitted(root, f"wal:   {result.text()}"))
    return result.ok


def _flushed_index(folder: Path) -> int:
    """Returns the index of the database's last flush. The WAL needs no entries up to that index.

    If no intact database is next to the WAL, as with --wal-dir, the WAL's own start is trusted.
    """
    from kvnode.storage.disk.real_disk import RealDisk
    from kvnode.storage.layout import current_generation, folder_of, require_flushed
    from kvnode.storage.wal.recover import index_before_log

    state = folder.parent / "state"
    with suppress(CorruptionError, OSError):
        return require_flushed(folder_of(state, current_generation(state) or 0)).index
    with suppress(CorruptionError, OSError):
        return index_before_log(RealDisk(), str(folder))
    return 0


@command("DIR", SIMPLE_OR_JSON)
def wal_dump(args: Args) -> None:
    """Prints each record of the write-ahead log. Exits with 1 if one is corrupt.

    # See the last records that a node wrote
    kvnode wal dump /var/lib/kvnode | tail

    DIR is the data directory of a stopped node, or the wal directory in it.
    """
    from kvnode.storage.disk.real_disk import RealDisk
    from kvnode.storage.wal import tools

    folder = _wal_folder(_given_directory(args))
    as_json = args.write_out == "json"
    corrupted = tools.dump(RealDisk(), str(folder), sys.stdout, as_json, _flushed_index(folder))
    if corrupted:
        raise Fault(
            f"{corrupted} corrupt locations", hint="restore the files from a copy or a backup"
        )


@command("DIR")
def wal_verify(args: Args) -> int:
    """Checks the write-ahead log, and exits with 1 if it is corrupt.

    # Check only the WAL; `kvnode verify` also checks the database
    kvnode wal verify /var/lib/kvnode
    """
    return 0 if _verify_wal(_given_directory(args)) else EXIT_ERROR


wal = {"dump": wal_dump, "verify": wal_verify}


def _given_directory(args: Args) -> Path:
    (directory,) = positional(args, 1, "one directory is needed", "give a node's data directory")
    path = Path(directory)
    if not is_folder(path):
        what = "is not a directory" if exists(path) else "does not exist"
        raise Fault(f"{directory} {what}", EXIT_ARGS, "give a node's data directory")
    from kvnode.server.bootstrap.data_directory import refuse_etcd_dir, refuse_newer_format
    from kvnode.server.process import NodeLayout

    refuse_etcd_dir(directory)
    refuse_newer_format(NodeLayout(directory))
    return path


def _wal_folder(root: Path) -> Path:
    from kvnode.server.bootstrap.data_directory import log_folder
    from kvnode.server.process import NodeLayout

    layout = NodeLayout(str(root))
    try:
        if is_folder(log_folder(layout)):
            return Path(layout.wal)
    except DiskError as error:
        raise DiskError(_fitted(root, str(error))) from None
    if any(root.glob("*.seg*")) or any(root.glob("*.wal")) or root.name == "wal":
        return root
    if is_folder(layout.state):
        raise Fault(_fitted(root, f"{layout.wal} is missing: mount its disk, or {REPLACE_MEMBER}"))
    raise Fault(f"{layout.wal} is missing: is {root} a kvnode data directory?", EXIT_ARGS)
