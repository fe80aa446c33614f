"""Finds the sources of an import (files, folders, standard input) and reads them in a fixed order.

Unless --format is given, the extension decides: .jsonl and .ndjson are JSONL, and .yaml, .yml and
.json are manifests. Standard input is JSONL by default. A folder is read recursively in sorted
order. Hidden files and files with other extensions are left out and reported.

Callers: cli and run.
"""

from __future__ import annotations

import hashlib
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import BinaryIO

from kvnode.ingest.jsonl import read_jsonl
from kvnode.ingest.manifests import read_manifests
from kvnode.ingest.records import Chunk, IngestError, Limits
from kvnode.ingest.resources import Resources

STDIN = "-"
FORMATS = ("jsonl", "yaml", "json")
MANIFEST_BYTES_MAX = 256 << 20
_SUFFIXES = {
    ".jsonl": "jsonl", ".ndjson": "jsonl", ".yaml": "yaml", ".yml": "yaml", ".json": "json",
}  # fmt: skip
_SAMPLE_BYTES = 64 << 10


@dataclass(frozen=True)
class Source:
    """A file or standard input. Messages call it `name`. `size` is -1 if it is unknown."""

    name: str
    path: str
    format: str
    size: int


@dataclass
class Found:
    """The sources of a job, and the files that were left out."""

    sources: list[Source]
    left_out: list[str]

    @property
    def bytes_total(self) -> int | None:
        """The total size, or None if a source such as standard input has no known size."""
        sizes = [source.size for source in self.sources]
        return None if -1 in sizes else sum(sizes)


def find_sources(paths: Sequence[str], forced: str | None) -> Found:
    """Returns the sources in `paths`. `forced` overrides their format. Errors: IngestError."""
    found = Found([], [])
    for path in paths or [STDIN]:
        if path == STDIN:
            if any(source.path == STDIN for source in found.sources):
                raise IngestError("standard input (-) can be read only once")
            found.sources.append(Source("<stdin>", STDIN, forced or "jsonl", -1))
        elif os.path.isdir(path):
            before = len(found.sources)
            _walk(path, forced, found)
            if len(found.sources) == before:
                raise IngestError(f"{path}: no file ends in {', '.join(_SUFFIXES)}")
        else:
            _add_file(path, forced, found)
    return found


def _add_file(path: str, forced: str | None, found: Found) -> None:
    kind = forced or _SUFFIXES.get(Path(path).suffix.lower())
    if not os.path.exists(path):
        raise IngestError(f"{path}: no such file or folder", status=6)
    if kind is None:
        raise IngestError(f"{path}: unknown extension; use --format {', '.join(FORMATS)}")
    size = os.stat(path).st_size if os.path.isfile(path) else -1
    found.sources.append(Source(path, path, kind, size))


def _walk(folder: str, forced: str | None, found: Found) -> None:
    for where, folders, files in os.walk(folder):
        found.left_out += [os.path.join(where, name) for name in folders if name.startswith(".")]
        folders[:] = sorted(name for name in folders if not name.startswith("."))
        for name in sorted(files):
            path = os.path.join(where, name)
            if name.startswith(".") or Path(name).suffix.lower() not in _SUFFIXES:
                found.left_out.append(path)
            elif os.path.isfile(path):
                _add_file(path, forced, found)


def digest(sources: Sequence[Source], extra: str, with_times: bool) -> tuple[str, str]:
    """Returns two hex digests: one of the sources' paths and `extra`, and one of their content.

    The content digest covers each file's size and its first and last 64 KiB. If `with_times` is
    set, it also covers the modification time, so a copy of the files has a different digest.
    """
    name, content = hashlib.sha256(extra.encode()), hashlib.sha256()
    for source in sources:
        content.update(f"{source.size} {source.format}\n".encode())
        if source.size < 0:
            name.update(os.urandom(16))
            continue
        name.update(os.fsencode(os.path.abspath(source.path)) + b"\n")
        if with_times:
            content.update(b"%d\n" % os.stat(source.path).st_mtime_ns)
        with open(source.path, "rb") as file:
            content.update(file.read(_SAMPLE_BYTES))
            if source.size > _SAMPLE_BYTES:
                file.seek(max(_SAMPLE_BYTES, source.size - _SAMPLE_BYTES))
                content.update(file.read(_SAMPLE_BYTES))
    return name.hexdigest()[:16], content.hexdigest()[:32]


@dataclass
class Reader:
    """Reads the chunks of all sources."""

    sources: Sequence[Source]
    batch: int
    limits: Limits
    skip_bad: bool
    warn: Callable[[str], None]
    bytes_read = 0      # for the progress bar

    def chunks(self, skip_to: int) -> Iterator[Chunk]:
        """Yields the chunks in order. Chunks below `skip_to` may lack their records."""
        position, resources = 0, Resources()
        for source in self.sources:
            stdin = source.path == STDIN
            with nullcontext(sys.stdin.buffer) if stdin else open(source.path, "rb") as file:
                if source.format == "jsonl":
                    chunks = read_jsonl(partial(self._read, file), source.name, position, skip_to,
                                        self.batch, self.limits, self.skip_bad)
                else:
                    chunks = read_manifests(self._read_all(file, source), source.name, position,
                                            resources, self.limits, self.skip_bad, self.warn)
                for chunk in chunks:
                    position = chunk.end
                    yield chunk
                    if chunk.bad and not self.skip_bad:
                        return

    def _read(self, file: BinaryIO, size: int) -> bytes:
        data = file.read(size)
        self.bytes_read += len(data)
        return data

    def _read_all(self, file: BinaryIO, source: Source) -> bytes:
        """Reads a whole file of manifests into memory. Errors: IngestError if it is too large."""
        data = bytearray()
        while block := self._read(file, 1 << 20):
            data += block
            if len(data) > MANIFEST_BYTES_MAX:
                raise IngestError(f"{source.name}: more than {MANIFEST_BYTES_MAX >> 20} MiB in one "
                                  "file of manifests; split it, or use JSONL")  # fmt: skip
        return bytes(data)
