"""Builds dist/kvnode-VERSION.tar.gz and a wheel that bundles the required libraries.

    make wheel                                      for .venv's Python
    make wheel PYTHONS="python3.12 python3.13"      for the listed interpreters

The build reuses the extensions from `make setup` and compiles any that are missing. auditwheel
bundles the system's liblmdb and libnghttp2. It also verifies the manylinux_2_24 tag, which means
that the wheel runs with glibc 2.24 and GCC 6's libstdc++ or later.
"""

from __future__ import annotations

import os
import platform
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
PLATFORM = f"manylinux_2_24_{platform.machine()}"


def remove_stale_files() -> None:
    """Removes all but current extensions from build/lib*, which setuptools packages in full."""
    for folder in (ROOT / "build").glob("lib*"):
        for path in folder.rglob("*"):
            source = ROOT / path.relative_to(folder).with_name(path.name.split(".")[0] + ".pyx")
            kept = path.suffix == ".so" and source.exists() and (folder / "kvnode") in path.parents
            if path.is_file() and not kept:
                path.unlink()


def build(python: str, out: Path) -> None:
    """Builds the wheel for one Python into `out`."""
    remove_stale_files()
    with tempfile.TemporaryDirectory() as scratch:
        # .venv has the build dependencies. Other interpreters get a temporary environment.
        own = ["--no-build-isolation"] if python == sys.executable else []
        subprocess.run(
            [python, "-m", "pip", "-q", "--disable-pip-version-check", "wheel", "--no-deps", *own,
             "-w", scratch, ROOT],
            check=True,
        )
        (wheel,) = Path(scratch).glob("*.whl")
        commands = Path(sys.executable).parent      # auditwheel calls patchelf
        subprocess.run(
            [commands / "auditwheel", "repair", "--strip", "--plat", PLATFORM, "-w", out, wheel],
            env={**os.environ, "PATH": f"{commands}:{os.environ['PATH']}"},
            check=True,
        )


def pack_sources(out: Path) -> None:
    """Builds the source distribution into `out`."""
    subprocess.run(
        [sys.executable, "-m", "build", "--sdist", "--no-isolation", "-o", out, ROOT], check=True,
        stdout=subprocess.DEVNULL,
    )


def main(pythons: list[str]) -> None:
    out = ROOT / "dist"
    pack_sources(out)
    for python in pythons or [sys.executable]:
        build(python, out)


if __name__ == "__main__":
    main(sys.argv[1:])
