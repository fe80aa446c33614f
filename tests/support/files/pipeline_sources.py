"""Reads sources without a store, for the tests of formats and folders."""

from collections.abc import Iterable
from contextlib import chdir
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

from kvnode.pipeline.source.contents import Record, SourceContents
from kvnode.pipeline.source.file_sets import read_files
from kvnode.pipeline.source.kinds import resolve
from kvnode.pipeline.source.options import Files
from tests.support import paths

DATA = paths.DATA / "pipeline"


def write_files(folder: str | Path, files: dict[str, str | bytes]) -> None:
    for name, text in files.items():
        path = Path(folder, name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(text.encode() if isinstance(text, str) else text)


def read(files: Files, prefix: bytes = b"", override: bool = False) -> SourceContents:
    """Returns the valid records, and the problems of the others."""
    _, options = resolve(files, prefix=prefix, override=override)
    return read_files(files, replace(options, skip_invalid=True))


def read_text(
    text: str | bytes,
    name: str,
    format: str | None = None,
    prefix: bytes = b"",
    override: bool = False,
) -> SourceContents:
    with TemporaryDirectory() as folder, chdir(folder):
        write_files(".", {name: text})
        return read(Files(name, format=format), prefix, override)


def entries(pairs: Iterable[tuple[bytes, bytes]]) -> list[Record]:
    """Returns keys without metadata, as etcd has them."""
    return [Record(key, value, file=0, line=0, column=0) for key, value in pairs]


def pairs(contents: SourceContents) -> dict[bytes, bytes]:
    return {record.key: record.value for record in contents.records}
