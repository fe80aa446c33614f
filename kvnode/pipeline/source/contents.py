"""What the reading of a source gives to the planning of an import."""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from kvnode.pipeline.errors import OptionError, Problem
from kvnode.pipeline.source.records.keyless_files import KeylessFiles
from kvnode.pipeline.spool import Spool


class Record(msgspec.Struct, array_like=True, gc=False):
    """A whole key, its value, and where the source gave them, as for a `Node`."""

    key: bytes
    value: bytes
    file: int
    line: int
    column: int
    metadata: bytes = b""


@dataclass
class SourceContents:
    """A source that was read completely. Its records are sorted, and their keys are unique."""

    records: Spool[Record] = field(default_factory=lambda: Spool(list[Record]))
    problems: list[Problem] = field(default_factory=list)
    """The invalid records that were skipped."""
    warnings: list[str] = field(default_factory=list)
    leased: int = 0
    """The number of keys that were left out because they have a lease."""
    leased_keys: frozenset[bytes] = frozenset()
    """Those keys, if the source is a store."""
    revision: int = 0
    """The revision that was read, if the source is a store."""
    paths: list[str] = field(default_factory=list)
    """The files and folders that were named, with links resolved."""
    piped: bool = False
    """Whether a part came from a pipe, whose writer may have failed unnoticed."""
    exclude: list[bytes] = field(default_factory=list)
    """The patterns of the keys that the source's own options protect from a prune."""
    keyless_files: KeylessFiles = field(default_factory=KeylessFiles)
    empty_files: dict[bytes, str] = field(default_factory=dict)
    """With the format `files`: the path of each empty file, by its key."""
    lists: dict[bytes, int] = field(default_factory=dict)
    """The number of items in each numbered list, by the list's key. That has no final slash.

    A null counts as an empty list, because `admins:` is what remains of a list without its items.
    """

    def check_outside(self, path: str | os.PathLike[str], flag: str) -> None:
        """Raises PipelineError if the next run would read the output file `path` as its source."""
        if any(map(Path(path).resolve().is_relative_to, self.paths)):
            raise OptionError(
                f"the next run could read {path} as a part of the source; "
                f"give {flag} a path outside the source"
            )
