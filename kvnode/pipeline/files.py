"""Finds the files of a source, and passes each one to the reader of its format.

A folder is read in sorted order, its files before its subfolders. Links are followed. Whatever
cannot be read is an error, because a prune would take its keys for deleted.
"""

from __future__ import annotations

import os
import re
import stat
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import chain
from pathlib import Path
from typing import BinaryIO

from kvnode.base.folders import LOST_AND_FOUND
from kvnode.pipeline.collector import Collector
from kvnode.pipeline.errors import PipelineError, check_switches, place
from kvnode.pipeline.formats import (
    assignments,
    detection,
    documents,
    dumps,
    jsonl,
    manifests,
    stand_ins,
)
from kvnode.pipeline.formats.resources import Resources

PathName = str | os.PathLike[str]

_STDIN = "-"
_BUFFER_BYTES = 256 << 10
_DOCUMENTS = {
    "yaml": documents.read_yaml, "json": documents.read_json, "toml": documents.read_toml,
    "env": assignments.read_env, "properties": assignments.read_properties,
}
_DUMPS = {"consul": dumps.read_consul, "etcdctl": dumps.read_etcdctl}
FORMATS = ("jsonl", *_DOCUMENTS, "manifests", "files", *_DUMPS)


class Files:
    """A source that consists of files and folders. The path "-" is standard input.

    format: jsonl, yaml, json, toml, env, properties, manifests, files, consul or etcdctl. By
        default, each file's extension and content decide.
    strip_newline: for the format `files`, drop one newline at the end of each value.
    allow_encrypted: read encrypted files and pointers, such as those of Git LFS, as they are.
    """

    def __init__(
        self, *paths: PathName, format: str | None = None, strip_newline: bool = False,
        allow_encrypted: bool = False,
    ) -> None:
        check_switches(strip_newline=strip_newline, allow_encrypted=allow_encrypted)
        self.paths = [os.fspath(path) for path in paths]
        self.format = format
        self.strip_newline = strip_newline
        self.allow_encrypted = allow_encrypted
        if format not in (None, *FORMATS):
            raise PipelineError(f"unknown format {format}; use one of {', '.join(FORMATS)}")
        if strip_newline and format != "files":
            raise PipelineError("--strip-newline needs --format files")
        if self.paths.count(_STDIN) > 1:
            raise PipelineError("standard input (-) can be read only once")


def read_files(files: Files, out: Collector) -> None:
    """Passes all records of the files to `out`."""
    reader = _FileReader(files, out)
    for path in files.paths:
        reader.read_path(path)
        out.contents.paths.append(os.path.realpath(path))


def is_bookkeeping(name: str) -> bool:
    """Returns whether a name in a folder belongs to git, the file system or Kubernetes."""
    return name in (".git", LOST_AND_FOUND) or name.startswith("..")


def _is_submodule(folder: str) -> bool:
    """Returns whether a .gitmodules file above a folder lists it."""
    for parent in Path(folder).parents:
        with suppress(OSError):
            listed = re.findall(rb'(?m)^[ \t]*path[ \t]*=[ \t]*"?([^"\r\n]*)',
                                (parent / ".gitmodules").read_bytes())
            return os.fsencode(os.path.relpath(folder, parent)) in map(bytes.strip, listed)
    return False


class _FileReader:
    def __init__(self, files: Files, out: Collector) -> None:
        self._files = files
        self._format = files.format
        self._out = out
        self._resources = Resources()

    def read_path(self, path: str) -> None:
        if path == _STDIN:
            self._out.contents.piped = True
            self._read(sys.stdin.buffer, "<stdin>", "")
        elif os.path.isdir(path):
            self._read_folder(path)
        else:
            self._out.contents.piped |= not os.path.isfile(path)
            self._read_file(path, os.path.basename(path) if self._format == "files" else "")

    def _read_folder(self, folder: str) -> None:
        left_out: list[str] = []
        paths = list(self._walk(folder, (), left_out))
        for path in paths:
            self._read_file(path, os.path.relpath(path, folder).replace(os.sep, "/"))
        if left_out and not paths:
            self._out.unreadable(folder, f"no file ends in {', '.join(detection.EXTENSIONS)}; "
                                 "--format files stores each file as one value")
        elif left_out:
            names = ", ".join(place(path, 0) for path in left_out[:3])
            names += ", ..." if len(left_out) > 3 else ""
            self._out.contents.warnings.append(
                f"{len(left_out)} left out (hidden, or unknown extension): {names}")

    def _walk(self, folder: str, parents: tuple[str, ...], left_out: list[str]) -> Iterator[str]:
        """Yields the files to read, and adds the others to `left_out`."""
        real_path = os.path.realpath(folder)
        if real_path in parents:
            self._out.unreadable(folder, "this link makes a loop; remove it")
            return
        takes_all = self._format == "files"
        names, subfolders = [], []
        with self._reporting(folder):
            names = sorted(name for name in os.listdir(folder) if not is_bookkeeping(name))
            if not names and _is_submodule(real_path):
                self._out.unreadable(folder, "this git submodule is not checked out; "
                                     "run `git submodule update --init`")
        for name in names:
            path = os.path.join(folder, name)
            # A folder named .env is usually a Python environment.
            hidden = name.startswith(".") and (name != ".env" or os.path.isdir(path))
            with self._reporting(path):
                if hidden and not takes_all:
                    left_out.append(path)
                elif stat.S_ISDIR(mode := os.stat(path).st_mode):
                    subfolders.append(path)
                elif not (takes_all or detection.by_name(name)):
                    left_out.append(path)
                elif stat.S_ISREG(mode):
                    yield path
                else:
                    self._out.unreadable(path, "not a regular file")
        for path in subfolders:
            yield from self._walk(path, (*parents, real_path), left_out)

    @contextmanager
    def _reporting(self, path: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            if error.filename != path:      # such as a full disk under the spool
                raise
            missing = "a link to nothing" if os.path.islink(path) else "no such file or folder"
            self._out.unreadable(
                path, missing if isinstance(error, FileNotFoundError) else str(error.strerror))

    def _read_file(self, path: str, name: str) -> None:
        with self._reporting(path), open(path, "rb", _BUFFER_BYTES) as file:
            self._read(file, path, name)

    def _read(self, file: BinaryIO, path: str, name: str) -> None:
        """Reads one file. `name` is its place below the prefix, including its extension."""
        out = self._out
        out.begin(path)
        first_line = file.readline()
        format = self._format or detection.by_name(path) or detection.by_first_line(first_line)
        data = first_line if format in (None, "jsonl") else first_line + file.read()
        if not self._files.allow_encrypted and (reason := stand_ins.explain(data)):
            out.unreadable(path, f"this file is {reason}, or add --allow-encrypted to publish it "
                           "as it is")
        elif format is None:
            out.unreadable(path, f"the format is unknown; give --format ({', '.join(FORMATS)})")
        elif format == "files":
            if self._files.strip_newline and data.endswith(b"\n"):
                data = data[:-1].removesuffix(b"\r")
            out.add(os.fsencode(name), data)
        elif data.startswith(detection.UTF16_BOMS):
            out.reject(1, "not UTF-8 text: save the file as UTF-8")
        elif format == "jsonl":
            jsonl.read_jsonl(chain([data.removeprefix(detection.BOM)], file), out)
        else:
            data = data.removeprefix(detection.BOM)
            self._parse(data, format, name)

    def _parse(self, data: bytes, format: str, name: str) -> None:
        if not self._format and format in ("yaml", "json"):
            format = detection.by_content(data) or format
        if format == "manifests":
            manifests.read_manifests(data, self._resources, self._out)
        elif format in _DUMPS:
            _DUMPS[format](data, self._out)
        else:
            stem = name.rpartition(".")[0].removesuffix("/")
            _DOCUMENTS[format](data, os.fsencode(stem + "/") if stem else b"", self._out)
