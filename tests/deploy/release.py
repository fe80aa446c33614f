"""The release tarball, for tests. KVNODE_TEST_ARCHIVE names one that is already built."""

import os
import platform
from functools import cache
from pathlib import Path

from kvnode import __version__
from tests.deploy.containers import BUILD_SECONDS_MAX, run
from tests.support.paths import ROOT
from tests.support.plugins.skips import need_programs


@cache
def release_tarball() -> Path:
    """Returns the tarball. Its checksum is beside it."""
    if given := os.environ.get("KVNODE_TEST_ARCHIVE"):
        return Path(given).resolve()
    need_programs("micromamba", "cargo")
    dist = ROOT / "build/release/dist"
    run("make", "release", f"DIST={dist}", seconds=BUILD_SECONDS_MAX)
    return dist / f"kvnode-{__version__}-linux-{platform.machine()}.tar.gz"


def unpack(parent: Path) -> Path:
    """Returns the tarball's folder in `parent`."""
    run("tar", "-xzf", release_tarball(), "-C", parent)
    return parent / f"kvnode-{__version__}"
