"""Unpacks tar files on every supported Python."""

from __future__ import annotations

import tarfile
from pathlib import Path


def unpack(tarball: Path, folder: Path) -> None:
    """Debian 12 has Python 3.11.2, but the argument `filter` exists only since 3.11.4."""
    with tarfile.open(tarball) as packed:
        packed.extraction_filter = getattr(tarfile, "data_filter", None)
        packed.extractall(folder)
