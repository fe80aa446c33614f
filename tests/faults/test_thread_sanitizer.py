"""Runs a writer and two readers of a memtable under ThreadSanitizer.

x86 orders memory so strongly that a missing release or acquire does no harm there. arm64 does not,
and the sanitizer finds such a mistake on either.
"""

import os
import platform
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT


@pytest.mark.slow(seconds=45)
@pytest.mark.parametrize("release", ["__ATOMIC_RELEASE", "__ATOMIC_RELAXED"])
def test_only_a_table_without_release_stores_has_races(tmp_path: Path, release: str) -> None:
    library = subprocess.check_output(["gcc", "-print-file-name=libtsan.so"], text=True).strip()
    if not os.path.isabs(library):
        pytest.skip("gcc has no ThreadSanitizer here")
    for folder in ("kvnode", "tools", "tests/ext", "tests/support"):
        shutil.copytree(ROOT / folder, tmp_path / folder)
    for file in ("setup.py", "tests/__init__.py"):
        shutil.copy(ROOT / file, tmp_path / file)
    header = tmp_path / "kvnode/_core/storage/memtable.pxd"
    header.write_text(header.read_text().replace("__ATOMIC_RELEASE", release))
    environment = os.environ | {"PYTHONPATH": str(tmp_path)}
    subprocess.run(
        [sys.executable, "setup.py", "-q", "build_ext", "--inplace", "--force"],
        cwd=tmp_path,
        env=environment | {"KVNODE_SANITIZE": "thread", "KVNODE_EXT": "memtable,table_stress"},
        check=True,
        capture_output=True,
    )
    # The sanitizer needs fixed addresses, which setarch provides.
    done = subprocess.run(
        [
            "setarch",
            platform.machine(),
            "-R",
            "env",
            f"LD_PRELOAD={os.path.realpath(library)}",
            "TSAN_OPTIONS=halt_on_error=1",
            sys.executable,
            "-m",
            "tests.support.in_memory.memtables",
        ],
        cwd=tmp_path,
        env=environment,
        capture_output=True,
        text=True,
        timeout=600,
    )
    if release == "__ATOMIC_RELEASE":
        assert (done.returncode, done.stderr) == (0, "")
    else:
        assert "ThreadSanitizer: data race" in done.stderr
