"""A change of one key, and a summary of many."""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import islice
from typing import Literal, NamedTuple

import msgspec

from kvnode.base.errors import KvnodeError, UncertainError
from kvnode.client.results import KeyValue, Stamp
from kvnode.pipeline.argument_names import with_argument_names
from kvnode.pipeline.errors import place
from kvnode.pipeline.keys import printable

Action = Literal["added", "changed", "deleted"]
"""What a change does to its key."""
FIRST_KEYS_MAX = 100


class Change(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A key that differs. `value` is None to delete it. `previous` is None if it is new."""

    key: bytes
    """The full key, including the prefix."""
    value: bytes | None
    previous: bytes | None = None
    mod_revision: int = 0
    """The revision that wrote `previous`, or 0."""
    lease: int = 0
    """The lease to attach the key to. Only a revert restores a lease."""
    metadata: bytes = b""
    """The key's new metadata, in which an import records the value's type."""
    previous_metadata: bytes = b""
    """The metadata of `previous`. A change may concern only the metadata."""

    @property
    def action(self) -> Action:
        """What happens to the key."""
        if self.value is None:
            return "deleted"
        return "added" if self.previous is None else "changed"

    def __repr__(self) -> str:
        return f"<Change: {printable(self.key)} {self.action}>"  # values stay out of logs


class Origin(NamedTuple):
    """The place in a source that gives a key its value."""

    file: str
    """The file's path."""
    line: int
    """The line, or the row of a Parquet file, from 1. It is 0 in JSON and TOML settings."""

    def __str__(self) -> str:
        return place(self.file, self.line)


@dataclass(frozen=True)
class Overwritten:
    """An earlier revision, some of whose values a plan replaces or deletes."""

    revision: int
    """The revision's number."""
    stamp: Stamp
    """Its time, author and message."""
    first_key: bytes
    """The first of the keys that lose its values."""
    keys: int
    """The number of those keys."""


@dataclass(kw_only=True)
class Summary:
    """The numbers of keys that are added, changed and deleted."""

    added: int = 0
    """The number of new keys."""
    changed: int = 0
    """The number of existing keys whose value changes."""
    deleted: int = 0
    """The number of deleted keys."""
    first_keys: list[tuple[Action, bytes]] = field(default_factory=list, repr=False)
    """Up to 100 of these keys. If there are more, the deleted ones come first."""

    @property
    def total(self) -> int:
        """The number of all changes."""
        return self.added + self.changed + self.deleted

    def __bool__(self) -> bool:
        """Whether there is a change."""
        return self.total > 0


@dataclass(kw_only=True)
class Result(Summary):
    """What `Plan.apply` did. It counts only the changes that were certainly written."""

    unchanged: int
    """The number of keys in the source that needed no write."""
    unknown: int
    """The number of changes that may or may not have been written. It is 0 after a success."""
    revisions: list[int] = field(repr=False)
    """The revisions that it wrote, in order."""
    revision: int
    """The last of `revisions`, or the compared revision if there are none."""
    previous_revision: int
    """The revision before the first write. It equals `revision` if nothing was written."""
    prefix: bytes
    """The plan's prefix, or else the folder that holds all changes, if there is one."""
    digest: str
    """A short hash that identifies the store and these revisions, for `plan_revert`."""
    message_lost: bool = False
    """Whether changes were written without their message, because the server can't store one."""
    overwritten: list[Overwritten] = field(default_factory=list, repr=False)
    """As `Plan.overwritten`, with any change that was made after the planning. After a failure, it
    also has the revisions that the unwritten changes would have overwritten."""


def count_changes(summary: Summary, changes: list[Change]) -> None:
    """Adds changes to a summary."""
    replaced = [change for change in changes if change.previous is not None]
    deleted = [change for change in replaced if change.value is None]
    summary.added += len(changes) - len(replaced)
    summary.changed += len(replaced) - len(deleted)
    summary.deleted += len(deleted)
    if len(changes) > FIRST_KEYS_MAX:  # no others can be among the first keys
        written = (change for change in changes if change.value is not None)
        changes = [*deleted[:FIRST_KEYS_MAX], *islice(written, FIRST_KEYS_MAX + 1)]
    summary.first_keys += [(change.action, change.key) for change in changes]
    summary.first_keys = shorten_keys(summary.first_keys, FIRST_KEYS_MAX)


def shorten_keys(keys: list[tuple[Action, bytes]], count: int) -> list[tuple[Action, bytes]]:
    """Returns at most `count` keys. If some must be left out, the deleted ones come first."""
    if len(keys) <= count:
        return keys
    return sorted(keys, key=lambda item: item[0] != "deleted")[:count]


def changes_between(
    keys: list[bytes], before: dict[bytes, KeyValue], after: dict[bytes, KeyValue]
) -> list[Change]:
    """Returns the old and the new value of each key. It is None where the key is absent."""
    return [
        Change(
            key,
            value=after[key].value if key in after else None,
            previous=before[key].value if key in before else None,
            metadata=after[key].metadata if key in after else b"",
            previous_metadata=before[key].metadata if key in before else b"",
        )
        for key in keys
    ]


class PartialWriteError(KvnodeError):
    """Only some of the changes were written. `result` counts them."""

    def __init__(self, text: str, result: Result) -> None:
        super().__init__(with_argument_names(text))
        self.flag_text = text
        """The message as a command prints it."""
        self.result = result


class UnknownOutcomeError(UncertainError):
    """Some changes may or may not have been written. `result.unknown` is their number."""

    def __init__(self, text: str, result: Result) -> None:
        super().__init__(with_argument_names(text))
        self.flag_text = text
        """The message as a command prints it."""
        self.result = result
        """What is known to have been written."""
