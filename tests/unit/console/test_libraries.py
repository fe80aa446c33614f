"""The bundled libraries are exactly what their pinned versions build."""

import shutil
import subprocess
from pathlib import Path

import pytest

from kvnode.console.server import STATIC
from tests.support.paths import ROOT


@pytest.mark.slow(seconds=120)
@pytest.mark.skipif(not shutil.which("npm"), reason="needs npm")
def test_the_bundle_is_reproducible(tmp_path: Path) -> None:
    source, built = tmp_path / "source", tmp_path / "built"
    shutil.copytree(
        ROOT / "tools" / "console_libraries", source, ignore=shutil.ignore_patterns("node_modules")
    )
    subprocess.run(["npm", "ci", "--ignore-scripts", "--no-audit"], cwd=source, check=True)
    subprocess.run(["node", "build.js", built], cwd=source, check=True)
    subprocess.run(["diff", "--brief", "--recursive", built, STATIC / "vendor"], check=True)
