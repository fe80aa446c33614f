"""Writes and reads the file of a saved plan.

`kvnode diff --save` stores a plan, so that exactly what was reviewed can be published later. It
lists each compared key with its last write, so that publishing can notice if someone has changed it
since. Only a key that the plan adds or changes has a value.

It is text inside gzip, whose checksum detects a corrupt or truncated file:

    kvnode plan 4           the version of the format
    {"cluster_id": ...}     a `_PlanHead` in JSON, with bytes in base64
    {"keys": [...]}         a `_Page` in each further line

Format 3 has only the keys of its numbered lists in place of an outline. Formats 1 and 2 have two
lists in place of the pages: the `records` of the whole source, and the `reviewed` keys, each with
the hashes of its stored and its planned state.

The file is not signed. Whoever can write it decides what is published.
"""

import json
import re
import zlib
from collections.abc import Iterable
from gzip import BadGzipFile, GzipFile
from itertools import chain
from typing import Any

import msgspec

from kvnode.pipeline.errors import PipelineError
from kvnode.pipeline.keys import Exclusions
from kvnode.pipeline.planning.comparison import Target
from kvnode.pipeline.planning.reviewed_state import (
    LastWrite,
    ReviewedKey,
    ReviewedState,
    join_by_key,
    spool_of,
)
from kvnode.pipeline.private_file import private_file
from kvnode.pipeline.source.options import PathName
from kvnode.pipeline.source.outline import Outline
from kvnode.pipeline.spool import Spool

VERSION = 4


class _PlanHead(msgspec.Struct, forbid_unknown_fields=True):
    cluster_id: int
    revision: int
    prefix: bytes
    exclude: list[bytes]
    prune: bool
    skip_existing: bool
    store_id: int | None = None  # since version 2
    lists: list[bytes] = []  # only in version 3
    spared: list[bytes] = []  # since version 3
    outline: Outline | None = None  # since version 4
    has_skipped: bool = False  # since version 4
    options: str = "{}"  # since version 4; JSON in ASCII, because a path need not be Unicode


class _Page(msgspec.Struct, forbid_unknown_fields=True):
    keys: list[ReviewedKey]


class _RecordOfFormat2(msgspec.Struct, array_like=True):
    key: bytes
    value: bytes


class _KeyOfFormat2(msgspec.Struct, array_like=True):
    key: bytes
    seen: LastWrite = LastWrite()
    planned_state: bytes = b""


class _PageOfFormat2(msgspec.Struct, forbid_unknown_fields=True):
    records: list[_RecordOfFormat2] = []
    reviewed: list[_KeyOfFormat2] = []


def write_plan(
    path: PathName, target: Target, review: ReviewedState, options: dict[str, Any]
) -> None:
    """Replaces the file atomically, with mode 0600. Errors: OSError."""
    head = _PlanHead(
        cluster_id=review.cluster_id,
        revision=review.revision,
        prefix=target.prefix,
        exclude=target.exclusions.bare,
        prune=target.prune,
        skip_existing=target.skip_existing,
        store_id=review.store_id,
        spared=sorted(target.spared),
        outline=target.outline,
        has_skipped=target.has_skipped,
        options=json.dumps(options),
    )
    # This sorts the outline's sets, so that the same plan always has the same bytes.
    sorted_head = msgspec.to_builtins(head, str_keys=True, order="deterministic")
    lines = chain([sorted_head], map(_Page, review.keys.pages()))
    with private_file(path) as raw, GzipFile("", "wb", compresslevel=1, fileobj=raw) as file:
        file.write(b"kvnode plan %d\n" % VERSION)
        for line in lines:
            file.write(msgspec.json.encode(line) + b"\n")


def read_plan(path: PathName) -> tuple[Target, ReviewedState, dict[str, Any]]:
    """Returns what `write_plan` was given. Errors: PipelineError, OSError."""
    corrupted = PipelineError(
        f"{path} is not a plan, or it is corrupt; `kvnode diff --save FILE` makes one"
    )
    try:
        with GzipFile(path) as file:
            first_line = re.fullmatch(rb"kvnode plan ([0-9]{1,9})\n", file.readline())
            if not first_line:
                raise corrupted
            version = int(first_line[1])
            if not 1 <= version <= VERSION:
                raise PipelineError(
                    f"the plan {path} has format {version}, but this kvnode reads "
                    f"formats up to {VERSION}; use one version to plan and to publish"
                )
            head = msgspec.json.decode(file.readline(), type=_PlanHead)
            options = msgspec.convert(json.loads(head.options), dict[str, Any])
            keys = _read_keys(file) if version >= 3 else _read_keys_of_format_2(file)
    except (
        BadGzipFile,
        EOFError,
        zlib.error,
        msgspec.DecodeError,
        ValueError,
        OverflowError,
        RecursionError,
    ):
        raise corrupted from None
    target = Target(
        head.prefix,
        Exclusions.optional(head.prefix, head.exclude),
        head.prune,
        head.skip_existing,
        _outline_of_format_3(head.lists, keys) if head.outline is None else head.outline,
        head.has_skipped,
        frozenset(head.spared),
    )
    return target, ReviewedState(head.cluster_id, head.store_id, head.revision, keys), options


def _outline_of_format_3(lists: list[bytes], keys: Iterable[ReviewedKey]) -> Outline:
    """Returns an outline that deletes what the plan did, and that no key contradicts."""
    if not lists:
        return Outline()
    deleted = {reviewed.key for reviewed in keys if reviewed.value is None and not reviewed.is_kept}
    return Outline(lists={key + b"/": 0 for key in lists}, removed=deleted)


def _read_keys(lines: Iterable[bytes]) -> Spool[ReviewedKey]:
    return spool_of(key for line in lines for key in msgspec.json.decode(line, type=_Page).keys)


def _read_keys_of_format_2(lines: Iterable[bytes]) -> Spool[ReviewedKey]:
    records, reviewed = Spool(list[_RecordOfFormat2]), Spool(list[_KeyOfFormat2])
    for line in lines:
        page = msgspec.json.decode(line, type=_PageOfFormat2)
        records.extend(page.records)
        reviewed.extend(page.reviewed)
    return spool_of(
        ReviewedKey(key, old.seen, is_kept=True)
        if old.planned_state == old.seen.state
        else ReviewedKey(key, old.seen, value=record.value if record else None)
        for key, old, record in join_by_key(reviewed, records)
        if old
    )
