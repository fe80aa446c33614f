"""Converts etcd's data directory in place, for `serve --auto-migrate`.

    step                                                after a kill, the next start
    1. `migrate` builds .unfinished/migrated/member     begins again
    2. member moves to etcd-original-N/member           does step 3
    3. the new member moves into its place              removes .unfinished

Invariants:
  1. etcd's files don't change, and stay in place until the new member is durable. So etcd can still
     start after a conversion has failed.
  2. UNFINISHED exists while `member` is missing, so no node starts empty (`open_data_dir`).
  3. Nothing is written outside the data directory, which may be a mount point.
"""

import logging
import os
import shutil
from contextlib import closing
from itertools import count
from pathlib import Path

from kvnode.base.errors import ConfigError
from kvnode.base.failpoint import hit
from kvnode.base.files.atomic_file import fsync_dir, rename_durably
from kvnode.base.files.file_types import exists
from kvnode.base.system import malloc
from kvnode.config.node_config import Config
from kvnode.server.bootstrap.data_directory import (
    ETCD_ORIGINAL,
    UNFINISHED,
    check_owners,
    is_etcd_dir,
    locked_folder,
)
from kvnode.server.process import NodeLayout

log = logging.getLogger("supervisor")

_BY_HAND = "use `kvnode migrate` (docs/guides/migrate-from-etcd.md#offline-migration)"


def migrate_in_place(config: Config) -> None:
    """Converts etcd's files, or finishes doing so. Any other directory stays as it is.

    Blocking. Durability: on return. Errors: CallerError, DiskError, OSError.
    """
    data = Path(os.path.realpath(config.data_dir))
    member = data / "member"
    unfinished = data / UNFINISHED
    migrated = unfinished / "migrated"
    if not is_etcd_dir(str(data)) and not os.path.exists(migrated):
        return
    check_owners(NodeLayout(config.data_dir))
    with locked_folder(os.open(data, os.O_DIRECTORY), str(data)):
        if is_etcd_dir(str(data)):
            shutil.rmtree(unfinished, ignore_errors=True)
            try:
                _convert(config, data, migrated)
            except BaseException:
                shutil.rmtree(unfinished, ignore_errors=True)
                raise
            malloc.trim()  # All processes of the node are forks of this one.
            hit("migrated")
            _keep_original(data)
            hit("original_moved")
        if not exists(member) and exists(migrated / "member"):
            rename_durably(migrated / "member", member)
            hit("member_moved")
        if exists(member):
            shutil.rmtree(unfinished)


def _convert(config: Config, data: Path, target: Path) -> None:
    # These load the protobuf library, which an ordinary start does without.
    from kvnode.etcd_files.data_directory import EtcdMember
    from kvnode.server.offline.restore import migrate, same_identity

    member = data / "member"
    has_separate_log = config.wal_dir and Path(config.wal_dir).resolve() != member / "wal"
    is_spread = any(path.is_symlink() or path.is_mount() for path in (member, *member.glob("*")))
    if has_separate_log or is_spread:
        raise ConfigError(
            f"--auto-migrate needs all of etcd's files in {member}, without a --wal-dir, a link or "
            f"another mount: {_BY_HAND}"
        )
    with closing(EtcdMember(str(data))) as source:
        rows = source.members.members.values()
        if [(row.id, row.name) for row in rows] != [(source.log.member, config.name)]:
            names = ", ".join(repr(row.name) for row in rows)
            raise ConfigError(
                f"--auto-migrate needs {config.name!r} to be the sole member, but {data} has "
                f"{names}: correct --name, or {_BY_HAND}"
            )
        log.info("converting etcd's data directory", extra={"fields": {"path": str(data)}})
        migrate(source, str(target), same_identity(source, config.name), keeps_members=True)
        for warning in source.warnings():
            log.warning(warning)


def _keep_original(data: Path) -> None:
    """Moves etcd's member into a folder of its own. Those of earlier conversions stay."""
    folders = (data / f"{ETCD_ORIGINAL}{number}" for number in count(1))
    original = next(folder for folder in folders if not os.path.lexists(folder))
    original.mkdir(0o700)
    fsync_dir(data)
    rename_durably(data / "member", original / "member")
    log.warning(f"etcd's files are now in {original}: delete it when you no longer need them")
