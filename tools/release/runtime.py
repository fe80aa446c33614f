"""Installs the tarball's Python and its C libraries from conda-forge, as the lock files pin them.

`python -m tools.release.runtime` moves the lock files of both processors to the newest builds.
"""

from __future__ import annotations

import json
import os
import platform
import subprocess
import tempfile
from pathlib import Path
from typing import Any

PYTHON_VERSION = "3.14"
OPENSSL_SERIES = "3.5"
"""A series with long-term support. docs/internals/releasing.md says when that ends."""
STANDARD_LIBRARY = f"lib/python{PYTHON_VERSION}"
SITE_PACKAGES = f"{STANDARD_LIBRARY}/site-packages"
GLIBC_MINOR = 28
"""Packages are chosen so that they run with glibc 2.28."""

PLATFORMS = {"x86_64": "linux-64", "aarch64": "linux-aarch64"}
# libgcc comes from the server, because it must fit that server's libstdc++. Python's other
# dependencies serve modules that kvnode doesn't use, such as readline.
PACKAGES = (
    "bzip2", "libexpat", "libffi", "liblzma", "libmpdec", "libsqlite", "libuuid", "libzlib",
    "openssl", "python", "zstd",
)  # fmt: skip


def _create(*arguments: str | Path) -> bytes:
    """Returns the output of `micromamba create`. Errors: CalledProcessError."""
    settings = {
        "MAMBARC": str(Path(__file__).with_name("micromamba.yaml")),
        "CONDA_OVERRIDE_GLIBC": f"2.{GLIBC_MINOR}",
    }
    words = "micromamba", "create", "--quiet", "--yes", "--override-channels", "-c", "conda-forge"
    return subprocess.check_output([*words, *arguments], env=os.environ | settings)


def _resolve(machine: str, *arguments: str) -> list[dict[str, Any]]:
    """Returns micromamba's choice for each of PACKAGES."""
    with tempfile.TemporaryDirectory() as folder:
        flags = "--dry-run", "--json", f"--prefix={folder}/new", f"--platform={PLATFORMS[machine]}"
        plan = json.loads(_create(*flags, *arguments))
    chosen = {package["name"]: package for package in plan["actions"]["LINK"]}
    return [chosen[name] for name in PACKAGES]


def lock_file(machine: str) -> Path:
    return Path(__file__).with_name(f"python-{machine}.lock")


def install(folder: Path, built_in_prefix: Path) -> None:
    """Creates `folder`. Its libraries look for their settings below `built_in_prefix`."""
    pins = lock_file(platform.machine()).read_text().split()
    # Given names instead of URLs, micromamba would add the newest pip, even with --no-deps.
    packages = _resolve(platform.machine(), "--no-deps", *pins)
    urls = ("{url}#{sha256}".format_map(package) for package in packages)
    with tempfile.NamedTemporaryFile("w") as explicit:
        print("@EXPLICIT", *urls, sep="\n", file=explicit, flush=True)
        places = "--prefix", folder, "--relocate-prefix", built_in_prefix
        _create("--always-copy", *places, "--file", explicit.name)


def update_lock(machine: str) -> None:
    packages = _resolve(machine, f"python={PYTHON_VERSION}", f"openssl={OPENSSL_SERIES}")
    line = "{name}={version}={build}[sha256={sha256}]\n"
    lock_file(machine).write_text("".join(map(line.format_map, packages)))


if __name__ == "__main__":
    for machine in PLATFORMS:
        update_lock(machine)
