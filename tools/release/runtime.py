"""Installs the archive's Python and its C libraries from conda-forge, as the lock files pin them.

`python -m tools.release.runtime` moves the lock files of both processors to the newest builds.
"""

from __future__ import annotations

import json
import os
import platform
import subprocess
import tempfile
from pathlib import Path

PYTHON_VERSION = "3.11"
STANDARD_LIBRARY = f"lib/python{PYTHON_VERSION}"
SITE_PACKAGES = f"{STANDARD_LIBRARY}/site-packages"
GLIBC_MINOR = 28
"""Packages are chosen so that they run with glibc 2.28."""

PLATFORMS = {"x86_64": "linux-64", "aarch64": "linux-aarch64"}
# libgcc comes from the server, because it must fit that server's libstdc++. Python's other
# dependencies serve modules that kvnode doesn't use, such as readline.
PACKAGES = (
    "bzip2", "libexpat", "libffi", "liblzma", "libsqlite", "libuuid", "libzlib",
    "openssl", "python",
)  # fmt: skip
CREATE = ("micromamba", "create", "--quiet", "--yes", "--override-channels", "-c", "conda-forge")


def lock_file(machine: str) -> Path:
    return Path(__file__).with_name(f"python-{machine}.lock")


def install(folder: Path, built_in_prefix: Path) -> None:
    """Creates `folder`. Its libraries look for their settings below `built_in_prefix`."""
    pins = lock_file(platform.machine()).read_text().split()
    places = "--prefix", folder, "--relocate-prefix", built_in_prefix
    subprocess.run([*CREATE, "--no-deps", "--always-copy", *places, *pins], check=True)


def update_lock(machine: str) -> None:
    variables = {"CONDA_OVERRIDE_GLIBC": f"2.{GLIBC_MINOR}"}
    with tempfile.TemporaryDirectory() as folder:
        # Some builds of SQLite need ICU, which is larger than Python. This pin rules them out.
        settings = Path(folder, "settings.yaml")
        settings.write_text("pinned_packages: [icu<1]")
        flags = "--dry-run", "--json", f"--prefix={folder}/new", f"--platform={PLATFORMS[machine]}"
        plan = subprocess.check_output(
            [*CREATE, f"--rc-file={settings}", *flags, f"python={PYTHON_VERSION}"],
            env=os.environ | variables,
        )
    chosen = {package["name"]: package for package in json.loads(plan)["actions"]["LINK"]}
    line = "{name}={version}={build}[sha256={sha256}]\n"
    lock_file(machine).write_text("".join(line.format_map(chosen[name]) for name in PACKAGES))


if __name__ == "__main__":
    for machine in PLATFORMS:
        update_lock(machine)
