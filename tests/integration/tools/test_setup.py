"""Tests tools/setup.sh, setup.py and the lock file on a copy of the sources."""

import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from tools import checks

SMALL = {
    "crc32c": "kvnode._core.bytes.crc32c",
    "forks": "kvnode.client.concurrency.forks",
    "proposals": "kvnode.server.consensus.proposals",
}
"""The only extensions of the package that these tests build."""


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    """The sources, with nothing built."""
    for folder in ("kvnode", "licenses", "tests/ext", "tools"):
        shutil.copytree(
            checks.ROOT / folder,
            tmp_path / folder,
            ignore=shutil.ignore_patterns(
                "*.so", "*_pb2.py*", "field_numbers.pxd", "protos.py", "__pycache__"
            ),
        )
    for name in ("LICENSE", "MANIFEST.in", "README.md", "pyproject.toml", "setup.py", "uv.lock"):
        shutil.copy(checks.ROOT / name, tmp_path)
    return tmp_path


def output(tree: Path, *words: str | Path) -> str:
    only = ",".join([*SMALL, *(path.stem for path in tree.glob("tests/ext/*.pyx"))])
    done = subprocess.run(
        words,
        cwd=tree,
        text=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        env=os.environ | {"KVNODE_EXT": only, "PYTHON": sys.executable, "PYTHONPATH": ""},
    )
    assert done.returncode == 0, done.stdout
    return done.stdout


def compiled_by(tree: Path, *words: str | Path) -> set[str]:
    """Runs a command, and returns the short names of the extensions that it has compiled."""

    def built() -> set[tuple[str, int]]:
        return {
            (path.name.partition(".")[0], path.stat().st_mtime_ns)
            for cache in ("extensions", "in_place")
            for path in tree.glob(f"build/{cache}/**/*.so")
        }

    before = built()
    output(tree, *words)
    return {name for name, _ in built() - before}


@pytest.mark.slow(seconds=240)
def test_make_run_builds_only_what_is_needed_and_only_once(tree: Path) -> None:
    setup, pip = (tree, "sh", "tools/setup.sh", "run"), (tree, ".venv/bin/python", "-m", "pip")
    assert compiled_by(*setup) == {*SMALL, "_cython_runtime"}
    installed = set(output(*pip, "list").split())
    assert {"kvnode", "lmdb"} <= installed and "pytest" not in installed
    assert "kvnode version" in output(tree / "licenses", tree / ".venv/bin/kvnode", "version")
    assert not list(tree.glob("tests/ext/*.so"))
    assert output(*setup) == ""

    with open(tree / "kvnode/client/concurrency/forks.pyx", "a") as source:
        source.write("ADDED = 7\n")
    assert compiled_by(*setup) == {"forks"}
    show = f"import {SMALL['forks']} as changed; print(changed.ADDED)"
    assert output(tree, ".venv/bin/python", "-c", show) == "7\n"

    typed = tree / "kvnode/server/consensus/proposals.py"
    typed.write_text(typed.read_text() + "ADDED = 7\n")
    os.utime(typed, (1e9, 1e9))  # the content counts, not the time
    assert compiled_by(*setup) == {"proposals"}

    # A wheel has its own optimisation, and takes nothing that a build in place left.
    (left,) = tree.glob("build/lib.*/kvnode")
    (left / "deleted.py").touch()
    build_wheel = *pip, "wheel", "--no-deps", "--no-build-isolation", "."
    assert compiled_by(*build_wheel) == {*SMALL, "_cython_runtime"}
    assert not compiled_by(*build_wheel)
    with zipfile.ZipFile(*tree.glob("*.whl")) as wheel:
        names = wheel.namelist()
    assert "kvnode/proto/rpc_pb2.py" in names and "kvnode/deleted.py" not in names
    assert "kvnode/base/wire/protos.py" in names
    assert len([name for name in names if name.endswith(".so")]) == len(SMALL) + 1

    typed.with_suffix(".pxd").unlink()
    output(*setup)
    assert not list(typed.parent.glob("proposals.*.so"))


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize(
    ("file", "old", "new"),
    [
        ("pyproject.toml", '"pyzmq>=', '"six", "pyzmq>='),
        ("uv.lock", "https://files.pythonhosted.org/", "https://mirror.example/"),
    ],
)
def test_the_lint_notices_a_bad_lock_file(
    file: str, old: str, new: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("pyproject.toml", "uv.lock"):
        shutil.copy(checks.ROOT / name, tmp_path)
    monkeypatch.setattr(checks, "ROOT", tmp_path)
    assert not checks.check_lock()
    (tmp_path / file).write_text((tmp_path / file).read_text().replace(old, new))
    assert checks.check_lock()
