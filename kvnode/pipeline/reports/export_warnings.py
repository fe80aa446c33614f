"""Warns of an export that is correct, but probably not the one that was meant.

For example, a store without metadata does not remember an import's options: without the same
--lists, hosts/0 and hosts/1 come back as a map instead of a list.
"""

import os
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from typing import BinaryIO

from kvnode.client.recipes.key_codec import LIST_FORMS, Codec
from kvnode.pipeline.errors import place
from kvnode.pipeline.formats import detection
from kvnode.pipeline.keys import printable
from kvnode.pipeline.source.contents import Record
from kvnode.pipeline.source.options import PathName
from kvnode.pipeline.spool import Spool


def name_warnings(output: PathName | BinaryIO, format: str, is_chosen: bool) -> Iterator[str]:
    """Compares a file's name with its format. `is_chosen` says that the user gave the format."""
    path = name_of(output)
    named = detection.by_name(path)
    if named and format not in (named, "files"):
        yield f"{place(path)} is written as {format}, although its name says {named}; see --format"
    elif not named and not is_chosen and isinstance(output, str | os.PathLike):
        yield f"{place(path)} is written as {format}, because its name has no format; see --format"


def name_of(output: PathName | BinaryIO) -> str:
    """Returns the path of an output, or "". Linux knows the file behind a shell's `> shop.yaml`."""
    if isinstance(output, str | os.PathLike):
        return os.fspath(output)
    with suppress(OSError, AttributeError):
        return os.readlink(f"/proc/self/fd/{output.fileno()}")
    return ""


def shape_warnings(records: Spool[Record], codec: Codec, format: str) -> Iterator[str]:
    """Looks for options that have no effect, and for those of the import that are missing."""
    if format in ("jsonl", "files"):
        if codec != Codec(codec.prefix):
            yield f"--exact and --lists have no effect on {format}; see --format"
        return
    if codec.seems_to_lack_exact(records):
        yield "values are JSON, and quotes and escapes stay; after an exact import, add --exact"
    if format in ("yaml", "json") and (folder := _missed_list(records, codec)):
        yield (
            f"{printable(codec.prefix + folder)} is exported as a map; if it is a list, give the "
            "same --lists as at the import"
        )


def _missed_list(records: Spool[Record], codec: Codec) -> bytes:
    """Returns a folder that another value of `lists` would make a list, or b""."""
    # If a key has metadata, the store keeps it, so a list would have been recorded.
    if not any(r.key.count(b"/0") for r in records) or any(r.metadata for r in records):
        return b""
    names_by_folder: dict[bytes, set[str]] = defaultdict(set)
    for record in records:
        folder, *names = codec.path_of(record.key).parts
        for name in names:
            names_by_folder[folder].add(name.decode())
            folder += b"/" + name
    others = [Codec(codec.prefix, lists=form) for form in LIST_FORMS]
    for folder, entry_names in names_by_folder.items():
        could_be_list = any(other.is_numbered(entry_names) for other in others)
        if could_be_list and not codec.is_numbered(entry_names):
            return folder
    return b""
