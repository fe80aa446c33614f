"""Runs a node from the wheel through uvx, on a bare Debian without a compiler."""

import os
import shutil
import sys
import sysconfig
from pathlib import Path

import pytest

from tests.deploy.containers import BUILD_SECONDS_MAX, run
from tests.deploy.fresh import CLONE, System
from tests.support.plugins.skips import need_programs
from tests.support.servers.programs import install_from_conda

pytestmark = [
    pytest.mark.deploy,
    pytest.mark.timeout(3600),
    pytest.mark.skipif(os.geteuid() != 0, reason="debootstrap needs root"),
]

PRELUDE = """
    if command -v cc gcc clang || /sbin/ldconfig -p | grep -E 'lmdb|nghttp2'; then exit 1; fi
    kvnode=(uvx --python "$PYTHON" --from "$(echo /opt/*.whl)[server]" kvnode)
"""
INSTALL = """
    TIMEFORMAT='downloading and installing, with an empty cache: %1R s'
    time "${kvnode[@]}" version
"""
SERVE = """
    export UV_OFFLINE=1 KVNODE_COMMAND_TIMEOUT=60s KVNODE_DIAL_TIMEOUT=60s
    cd
    TIMEFORMAT='from the first start to the first put: %1R s'
    time {
      "${kvnode[@]}" serve >log 2>&1 &
      until grep -qs '"ready"' log; do kill -0 $! || { cat log; exit 1; }; sleep 0.05; done
      "${kvnode[@]}" put greeting hello
    }
    [ "$("${kvnode[@]}" get greeting --print-value-only)" = hello ]
"""


def wheel(dist: Path) -> Path:
    """Builds the wheel in `dist`, unless KVNODE_TEST_WHEEL names one that is already built."""
    if given := os.environ.get("KVNODE_TEST_WHEEL"):
        return Path(given)
    run("make", "wheel", f"DIST={dist}", seconds=BUILD_SECONDS_MAX)
    [built] = dist.glob("*.whl")
    return built


def test_from_the_wheel_to_the_first_put(tmp_path: Path) -> None:
    """With -s, it prints two times. A first run takes their sum, if uv and Python are installed.

    There are two steps because only the download may use this machine's network.
    """
    need_programs("micromamba")
    system = System(tmp_path / "debian", tmp_path / "python")
    # The wheel is for our version of Python, which may not be Debian's.
    install_from_conda(f"python={sysconfig.get_python_version()}", system.python_dir)
    system.create()
    (system.root / CLONE.lstrip("/")).mkdir(parents=True)  # the user's scripts start there
    shutil.copy(wheel(tmp_path / "dist"), system.root / "opt")
    for name in ("uv", "uvx"):
        shutil.copy(Path(sys.executable).with_name(name), system.root / "usr/local/bin")
    system.run(PRELUDE + INSTALL, online=True)
    system.run(PRELUDE + SERVE)
