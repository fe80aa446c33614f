"""Finds the binaries that were not built from the current sources.

setup.py links a symbol into each binary. Its name has a checksum of the binary's inputs: the
source, every .pxd and .h file that the source reaches, and Cython's version. The times of files
would not do, because Git changes them, and because they miss an edit that is made during a build.

A node checks less (kvnode/base/typed_modules), because a wheel has no .pyx files.
"""

from __future__ import annotations

import mmap
import re
import zlib
from collections.abc import Iterable
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

import Cython

FROM_CIMPORT = re.compile(r"^ *from ([\w.]+) cimport (\([^)]*\)|.*)", re.MULTILINE)
CIMPORT = re.compile(r"^ *cimport ([\w.]+)", re.MULTILINE)
HEADER = re.compile(r'"(\w+\.h)"')


def has_symbol(path: Path, symbol: str) -> bool:
    """Returns whether the file exists, and contains the symbol."""
    if not path.exists() or not path.stat().st_size:
        return False
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        return content.find(symbol.encode()) >= 0


class BuildInputs:
    """The inputs of the extensions in the repository at `root`."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.headers = {path.name: path for path in root.glob("kvnode/**/*.h")}
        self._named_by: dict[Path, set[Path]] = {}

    def symbol(self, *sources: Path) -> str:
        """Returns the symbol for the binary that is made of `sources`."""
        inputs: set[Path] = set()
        new = set(sources)
        while new:
            inputs |= new
            new = {named for path in new for named in self._files_named_by(path)} - inputs
        content = b"".join(path.read_bytes() for path in sorted(inputs))
        return f"kvnode_inputs_{zlib.crc32(Cython.__version__.encode() + content):08x}"

    def outdated(self, sources: Iterable[Path]) -> list[Path]:
        """Returns the sources that have no current binary beside them."""
        return [
            source
            for source in sources
            if not has_symbol(source.with_suffix(EXTENSION_SUFFIXES[0]), self.symbol(source))
        ]

    def _files_named_by(self, path: Path) -> set[Path]:
        if path not in self._named_by:
            text = path.read_text(encoding="utf-8")
            modules = CIMPORT.findall(text)
            for package, names in FROM_CIMPORT.findall(text):
                modules.append(package)
                if (self.root / package.replace(".", "/")).is_dir():
                    modules += [f"{package}.{name}" for name in re.findall(r"\w+", names)]
            files = {self.root / f"{module.replace('.', '/')}.pxd" for module in modules}
            files |= {self.headers[name] for name in HEADER.findall(text) if name in self.headers}
            if path.suffix != ".h":
                files.add(path.with_suffix(".pxd"))
            self._named_by[path] = {file for file in files if file.exists()}
        return self._named_by[path]
