"""Runs the extensions' tests under AddressSanitizer and UndefinedBehaviorSanitizer.

A fixture builds a part of the extensions with KVNODE_SANITIZE=1 in a copy of the tree. Each test
runs a part of the tests of compiled modules in it. Together they run every test against every
sanitized extension. Any sanitizer report is a failure.
"""

import math
import os
import subprocess
import sys
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

import pytest

from kvnode.base import typed_modules
from tests.support.paths import ROOT
from tests.support.sanitizers import SETTINGS, build_copy

TESTS = [
    *sorted(
        str(path.relative_to(ROOT))
        for folder in ("core", "server/gateway")
        for path in ROOT.glob(f"tests/unit/{folder}/**/test_*.py")
    ),
    "tests/unit/etcd_files/test_files.py",
    "tests/unit/net/test_process_sockets.py",
    "tests/unit/net/test_tls_transport.py",
    "tests/unit/net/test_zmq_io.py",
    "tests/unit/state/test_lessor.py",
    "tests/unit/storage/wal/test_disk.py",
    "tests/unit/storage/test_flusher.py",
    "tests/unit/raft/test_codec.py",
    "tests/unit/server/consensus/test_entry_path.py",
]
TEST_PARTS, EXTENSION_PARTS = 4, 5


def _library(name: str) -> str:
    found = subprocess.run(
        ["gcc", f"-print-file-name={name}"], capture_output=True, text=True, check=True
    ).stdout.strip()
    if not os.path.isabs(found):
        pytest.skip("gcc has no sanitizer libraries here")
    return os.path.realpath(found)


@pytest.fixture(scope="module")
def libraries() -> str:
    """The value of LD_PRELOAD."""
    return f"{_library('libasan.so')} {_library('libubsan.so')}"


@pytest.fixture(scope="module", params=range(EXTENSION_PARTS))
def tree(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of the repository in which one part of the extensions is sanitized."""
    copy = tmp_path_factory.mktemp("sanitized") / "tree"
    sources = sorted(ROOT.glob("kvnode/**/*.pyx")) + sorted(ROOT.glob("tests/ext/*.pyx"))
    sources = [copy / path.relative_to(ROOT) for path in (*sources, *typed_modules.sources())]
    # Neighbours stay together, because they pass each other buffers on the stack.
    size = math.ceil(len(sources) / EXTENSION_PARTS)
    sources = sources[request.param * size :][:size]
    build_copy(copy, {"KVNODE_EXT": ",".join(source.stem for source in sources)})
    for source in sources:
        assert b"__asan_init" in source.with_suffix(EXTENSION_SUFFIXES[0]).read_bytes(), source
    return copy


@pytest.mark.slow(seconds=180)
@pytest.mark.parametrize("tests", range(TEST_PARTS))
def test_core_under_sanitizers(libraries: str, tree: Path, tests: int) -> None:
    # A sanitizer ends the process, so pytest's default capture would lose its report.
    flags = "-x", "--capture=sys", "-m", "not slow"
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *flags, *TESTS[tests::TEST_PARTS]],
        cwd=tree,
        env=os.environ | SETTINGS | {"PYTHONPATH": str(tree), "LD_PRELOAD": libraries},
        capture_output=True,
        text=True,
    )
    output = done.stdout + done.stderr
    assert "runtime error:" not in output and "AddressSanitizer" not in output, output[-8000:]
    assert done.returncode == 0, output[-8000:]
