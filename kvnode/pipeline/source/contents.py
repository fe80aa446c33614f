"""The result of reading a source, from which an import is planned."""

import os
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from kvnode.pipeline.changes import Change, Origin
from kvnode.pipeline.errors import OptionError, Problem, SourceError
from kvnode.pipeline.source.outline import Outline
from kvnode.pipeline.spool import Spool


class Record(msgspec.Struct, array_like=True, gc=False):
    """A whole key, its value, and where the source gave them, as for a `Node`."""

    key: bytes
    value: bytes
    file: int
    line: int
    column: int
    metadata: bytes = b""


@dataclass(frozen=True)
class SourceContents:
    """A source that was read completely. Its records are sorted, and their keys are unique."""

    records: Spool[Record]
    outline: Outline = field(default_factory=Outline)
    problems: list[Problem] = field(default_factory=list)
    """The invalid records that were skipped."""
    notes: list[str] = field(default_factory=list)
    """Lines for the summary."""
    leased: int = 0
    """The number of keys that were left out because they have a lease."""
    leased_keys: frozenset[bytes] = frozenset()
    """Those keys, if the source is a store."""
    excluded: list[bytes] = field(default_factory=list)
    """The keys that were left out because they are excluded."""
    revision: int = 0
    """The revision that was read, if the source is a store."""
    paths: list[str] = field(default_factory=list)
    """The files and folders that were named, with links resolved."""
    piped: bool = False
    """Whether a part came from a pipe, whose writer may have failed unnoticed."""
    files: list[str] = field(default_factory=list)
    """The path of each file, by the number that its records have. Other sources have none."""
    has_slashed_names: bool = False
    """Whether a setting has a name such as db/host."""
    overriding_nothing: list[str] = field(default_factory=list)
    """The files of later layers that set no key of an earlier file."""
    empty_parts: list[Problem] = field(default_factory=list)
    """The problems that --allow-empty excuses."""
    empty_values: dict[bytes, Problem] = field(default_factory=dict)
    """Like `empty_parts`, but each counts only if its key has a value that is not empty."""

    @property
    def is_empty(self) -> bool:
        """Whether the source has no key, not even one that was left out."""
        return not (self.records.item_count or self.leased or self.excluded)

    def origin_of(self, record: Record) -> Origin | None:
        """Returns where one of its records is from, if that is a file."""
        return Origin(self.files[record.file], record.line) if self.files else None

    def refuse_empty(self, changes: Iterable[Change]) -> None:
        """Raises SourceError if these changes need --allow-empty."""
        problems = [*self.empty_parts]
        if self.empty_values:
            replaced = (change.key for change in changes if change.previous)
            problems += [self.empty_values[key] for key in replaced if key in self.empty_values]
        if problems:
            raise SourceError(problems)

    def check_outside(self, path: str | os.PathLike[str], flag: str) -> None:
        """Raises PipelineError if the next run would read the output file `path` as its source."""
        if any(map(Path(path).resolve().is_relative_to, self.paths)):
            raise OptionError(
                f"the next run could read {path} as a part of the source; "
                f"give {flag} a path outside the source"
            )
