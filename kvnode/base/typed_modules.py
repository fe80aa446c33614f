"""Finds the typed modules, and checks that their binaries were built from the current sources.

A typed module is a .py file with a .pxd file beside it, which gives it C types. Python imports its
binary if there is one, and else the source. So without this check, an old binary would hide an
edit, and a missing one would go unnoticed.

With KVNODE_FROM_SOURCE=1, a node runs the sources instead, for a debugger or a profiler.

The build runs this file before it compiles anything, so it imports only the standard library.
"""

import os
import zlib
from collections.abc import Sequence
from importlib.machinery import EXTENSION_SUFFIXES, ModuleSpec
from importlib.util import spec_from_file_location
from pathlib import Path

PACKAGE = Path(__file__).parents[1]
SOURCE_VARIABLE = "KVNODE_FROM_SOURCE"
ALWAYS_COMPILED = {"kvnode.raft.types"}  # because a .pyx file cimports it


def sources() -> list[Path]:
    """Returns the .py file of each typed module."""
    paths = []
    for folder, subfolders, names in os.walk(PACKAGE):  # rglob would slow down each node's start
        subfolders[:] = [name for name in subfolders if name != "__pycache__"]
        for name in names:
            stem, _, suffix = name.partition(".")
            if suffix == "pxd" and stem != "__init__" and f"{stem}.py" in names:
                paths.append(Path(folder, f"{stem}.py"))
    return sorted(paths)


def checksum_symbol(source: Path) -> str:
    """Returns the symbol that setup.py links into the module's binary."""
    text = source.read_bytes() + source.with_suffix(".pxd").read_bytes()
    return f"kvnode_source_{zlib.crc32(text):08x}"


def is_built(source: Path, folder: Path) -> bool:
    """Returns whether `folder` has a binary of the module as it is now."""
    binary = folder / (source.stem + EXTENSION_SUFFIXES[0])
    return os.path.exists(binary) and checksum_symbol(source).encode() in binary.read_bytes()


def runs_from_source() -> bool:
    """Returns whether the user has asked for the sources."""
    return os.environ.get(SOURCE_VARIABLE) == "1"


def _module_name(source: Path) -> str:
    return ".".join(source.relative_to(PACKAGE.parent).with_suffix("").parts)


class SourceFinder:
    """An entry for `sys.meta_path` that imports typed modules from their sources."""

    def __init__(self) -> None:
        self.sources = {_module_name(source): source for source in sources()}

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: object = None
    ) -> ModuleSpec | None:
        if name in self.sources and name not in ALWAYS_COMPILED:
            return spec_from_file_location(name, self.sources[name])
        return None


def compiled_sources() -> list[Path]:
    """Returns the .py file of each typed module whose binary this process would import."""
    if runs_from_source():
        return [source for source in sources() if _module_name(source) in ALWAYS_COMPILED]
    return sources()


def build_problem() -> str:
    """Returns a message for the user if a binary is missing or out of date, and else ""."""
    needed = compiled_sources()
    names = [str(path.relative_to(PACKAGE)) for path in needed if not is_built(path, path.parent)]
    if not names:
        return ""
    return (
        f"these modules are not compiled, or have changed since: {', '.join(names)}; "
        "run `make setup`, or install kvnode again"
    )
