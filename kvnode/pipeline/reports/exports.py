"""Writes one revision of a prefix as JSONL, YAML, JSON, env, properties or a folder of files.

Names are relative to the prefix. Importing the output with the same prefix and format gives the
same keys and values. If a format cannot promise that, the export fails before it writes anything.
Only env and properties change names, into those that programs expect.
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from pathlib import Path
from typing import BinaryIO

from kvnode.base.files.folders import names_in, require_local
from kvnode.base.files.safe_paths import closing_fd, locate, work_folder
from kvnode.base.progress import Progress, no_progress
from kvnode.base.text.times import When
from kvnode.client.client import Client
from kvnode.client.messages import Data
from kvnode.client.recipes.key_codec import LIST_FORMS, Codec, Entry, Steps
from kvnode.client.recipes.key_types import NAME
from kvnode.client.recipes.nested_data import NestingError, build_tree
from kvnode.pipeline.errors import OptionError, PipelineError, check_switches, one_line
from kvnode.pipeline.formats import detection
from kvnode.pipeline.formats.jsonl import encode_lines
from kvnode.pipeline.keys import printable
from kvnode.pipeline.private_file import private_file
from kvnode.pipeline.recorded_past import RecordedPast
from kvnode.pipeline.reports.export_warnings import name_of, name_warnings, shape_warnings
from kvnode.pipeline.scope import Scope
from kvnode.pipeline.source.contents import Record
from kvnode.pipeline.source.environments import Environment
from kvnode.pipeline.source.finding.search import is_bookkeeping
from kvnode.pipeline.source.kinds import Store, read_store, shape_of
from kvnode.pipeline.source.options import PathName, combine
from kvnode.pipeline.source.parsing.settings import parse_alone
from kvnode.pipeline.spool import Spool, key_of
from kvnode.sidecar.variables import name_change_warnings

_GET_ROWS = "`kvnode get {prefix} --prefix --print-value-only > rows.jsonl`"
FORMATS = ("jsonl", "yaml", "json", "env", "properties", "files")
_TABLE_FORMATS = ("csv", "tsv", "parquet", "xlsx", "xls", "ods")
_FILE_NAME_BYTES_MAX = 255


@dataclass(frozen=True)
class Exported:
    """`keys` were written as they were at `revision`. `leased` keys were left out."""

    revision: int
    keys: int
    leased: int
    warnings: list[str] = field(default_factory=list)
    """Warnings about likely mistakes, such as a file whose name says another format."""


def export(
    client: Client | RecordedPast,
    output: PathName | BinaryIO,
    *,
    prefix: Data = "",
    format: str | None = None,
    revision: When = 0,
    exclude: Data | Iterable[Data] = (),
    environment: Environment | None = None,
    lists: str | None = None,
    exact: bool = False,
    allow: str | Iterable[str] = (),
    keep_names: bool = False,
    progress: Progress = no_progress,
) -> Exported:
    """Writes the keys under a prefix, except those with a lease.

    output: a binary file or a path. A path appears only when it is complete, and only its owner can
        read it. For the format `files` it is a directory, which must be new or empty.
    format: one of FORMATS. The default follows the extension of the file's name, or is jsonl.
    revision: the revision or the time to export, or 0 for the current one.
    environment: as for `plan_rollback`. It also gives `lists` and `exact`.
    lists, exact: the options of `Files` with which the keys were imported. They are needed only if
        the store keeps no metadata, as etcd doesn't. A value that is not JSON is taken as text.
    allow: for env, the protected variables that keys may set, such as PATH.
    keep_names: for env, don't convert names to upper case.
    exclude, progress: as for `plan`.

    Errors: PipelineError if the format cannot hold a key; OSError; the client's errors.
    """
    path = os.fspath(output) if isinstance(output, str | os.PathLike) else ""
    is_chosen = bool(format)
    format = format or _format_in_name(name_of(output))
    scope = Scope(prefix, exclude, environment)
    prefix = scope.prefix
    _check_options(path, format, lists or "json", prefix)
    check_switches(keep_names=keep_names)
    shape = shape_of(exact, lists, json_depth=None)
    if environment:
        shape = combine(environment.options.shape, shape)
    if keep_names and format != "env":
        raise OptionError("--keep-names needs --format env")
    scope.check_cluster((client, revision))
    contents = read_store(Store(client, revision=revision), scope.exclusions, prefix, progress)
    scope.require_matches((client, 0), (client, revision))
    pages = _with_progress(contents.records, progress)
    records: Iterator[Record] = chain.from_iterable(pages)
    codec = Codec(prefix, bool(shape.exact), shape.lists or "json")
    try:
        if format == "files":
            build_tree(contents.records, prefix, lambda entry: (_path_of_file(prefix, entry), None))
            _write_folder(records, prefix, path)
        elif format == "jsonl":
            with _open_output(output) as file:
                file.writelines(encode_lines(page, prefix) for page in pages)
        else:
            data = _encode_settings(records, codec, format, allow, keep_names)
            with _open_output(output) as file:
                file.write(data)
    except NestingError as error:
        heading = "this format cannot hold these keys; export JSONL, or --exclude them"
        raise PipelineError("\n".join([heading, *map(one_line, error.args)])) from None
    warnings = [
        *name_warnings(output, format, is_chosen),
        *shape_warnings(contents.records, codec, format),
    ]
    if format == "env" and not keep_names:
        warnings += name_change_warnings([prefix], map(key_of, contents.records))
    return Exported(contents.revision, contents.records.item_count, contents.leased, warnings)


def _format_in_name(path: str) -> str:
    """Returns a table's format too, so that the export is refused, and x.csv never holds JSONL."""
    if detection.is_parquet(path):
        return "parquet"
    extension = Path(detection.without_gzip_suffix(path)).suffix[1:].lower()
    return extension if extension in _TABLE_FORMATS else detection.by_name(path) or "jsonl"


def _check_options(path: str, format: str, lists: str, prefix: bytes) -> None:
    if format.lower() in _TABLE_FORMATS:
        command = _GET_ROWS.format(prefix=shlex.quote(os.fsdecode(prefix)))
        raise OptionError(
            f"cannot export as {format}; to get a table back, write its rows as JSONL with "
            f"{command}, or follow docs/guides/batch-ingestion.md#get-a-table-back. "
            f"The formats of an export are {', '.join(FORMATS)}"
        )
    if format not in FORMATS:
        raise OptionError(f"cannot export as {format}; use --format {', '.join(FORMATS)}")
    if lists not in LIST_FORMS:
        raise OptionError("--lists must be json, numbered or padded")
    require_local(path, "export to a local path, and upload that")
    if format == "files" and (not path or (os.path.exists(path) and names_in(path))):
        raise OptionError("--format files needs a new or empty folder as its --output")


def _encode_settings(
    records: Iterable[Record],
    codec: Codec,
    format: str,
    allow: str | Iterable[str],
    keep_names: bool,
) -> bytes:
    """Errors: PipelineError, also if an import could not read the result."""
    # Each writer is loaded only here, because loading all their libraries takes a while.
    if format == "env":
        from kvnode.pipeline.formats.env_files import encode_env

        data = encode_env(records, codec, allow, keep_names)
    elif format == "properties":
        from kvnode.pipeline.formats.properties_files import encode_properties

        data = encode_properties(records, codec)
    else:
        from kvnode.pipeline.formats.document_writer import encode_document

        data = encode_document(records, codec, format)
    # The parser of env files is slow, and can't misread a line without quotes.
    doubtful = re.sub(rb"(?m)^(?:[a-zA-Z0-9_=:,./-]++\n)++", b"", data) if format == "env" else data
    if faults := parse_alone(doubtful, format, "").invalid:
        heading = "an import could not read this export; export JSONL, or --exclude the key"
        raise PipelineError(f"{heading}\n{one_line(faults[0].reason)}")
    return data


def _open_output(output: PathName | BinaryIO) -> AbstractContextManager[BinaryIO]:
    return private_file(output) if isinstance(output, str | os.PathLike) else nullcontext(output)


def _with_progress(records: Spool[Record], progress: Progress) -> Iterator[list[Record]]:
    done = 0
    for page in records.pages():
        yield page
        done += len(page)
        progress("exporting", done, records.item_count)


def _path_of_file(prefix: bytes, entry: Entry) -> Steps:
    """Returns the names in a key's path, for `build_tree`. Errors: ValueError with the reason."""
    name = entry.key.removeprefix(prefix)
    if not name or (prefix and name.startswith(b"/")):
        raise ValueError("the name after the prefix is empty")
    if name.startswith(b"/"):
        raise ValueError("a path in a folder cannot start with a slash; give --prefix /")
    for part in name.split(b"/"):
        is_reserved = part in (b"", b".") or is_bookkeeping(os.fsdecode(part).lower())
        has_separator = b"\0" in part or os.path.basename(part) != part
        if is_reserved or has_separator or len(part) > _FILE_NAME_BYTES_MAX:
            raise ValueError(f'"{printable(part)}" cannot be the name of a file')
    parts = name.decode("latin-1").encode().split(b"/")  # a file's name need not be UTF-8
    return tuple(parts), NAME * len(parts)


def _write_folder(records: Iterable[Record], prefix: bytes, folder: PathName) -> None:
    """Builds the folder under a name that imports skip, and then moves it into place.

    A killed export then leaves no half-written tree that a later import would take for the whole.
    Imports skip the names that start with two dots.
    """
    with locate(folder) as target, ExitStack() as stack:
        if target.status():  # it must stay: it may be a mount point or the current folder
            parent = stack.enter_context(closing_fd(target.open(os.O_DIRECTORY)))
            top = "."
        else:
            parent = target.folder
            top = target.name
        work = stack.enter_context(work_folder(parent, f"..{os.urandom(8).hex()}"))
        if top != ".":
            os.mkdir(top, 0o700, dir_fd=work)
        for record in records:
            path = Path(top, os.fsdecode(record.key.removeprefix(prefix)))
            for above in reversed(path.parents):
                with suppress(FileExistsError):
                    os.mkdir(above, dir_fd=work)
            with open(path, "xb", opener=partial(os.open, mode=0o600, dir_fd=work)) as file:
                file.write(record.value)
        for name in os.listdir(work):
            os.rename(name, name, src_dir_fd=work, dst_dir_fd=parent)  # noqa: TID251
