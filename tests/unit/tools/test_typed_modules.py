"""The tests and the node run current binaries, and no patch of one is silently ignored."""

import os
import shutil
import tomllib
from importlib import import_module
from pathlib import Path

import pytest

from kvnode.base import typed_modules
from kvnode.config.node_config import Config
from kvnode.raft import replication
from kvnode.server.supervisor import supervisor
from tests.support.paths import ROOT
from tests.support.plugins import from_source
from tools import checks

needs_binaries = pytest.mark.skipif(
    typed_modules.runs_from_source(), reason="KVNODE_FROM_SOURCE is set"
)


def test_ruff_keeps_exactly_the_typed_modules_in_the_syntax_of_cython():
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["ruff"]
    patterns = [Path(key) for key in settings["per-file-target-version"] if "kvnode/" in key]
    listed = [
        ROOT / pattern.with_stem(stem)
        for pattern in patterns
        for stem in pattern.stem.strip("{}").split(",")
    ]
    assert sorted(listed) == typed_modules.sources()


@pytest.fixture
def copy(tmp_path: Path) -> Path:
    """A package with one typed module, `progress`."""
    (package := tmp_path / "kvnode").mkdir()
    for path in ROOT.glob("kvnode/raft/progress.*"):
        shutil.copy(path, package)
    return package


@needs_binaries
def test_the_tests_run_the_binaries() -> None:
    names = [
        ".".join(path.relative_to(ROOT).with_suffix("").parts) for path in typed_modules.sources()
    ]
    assert {Path(import_module(name).__file__).suffix for name in names} == {".so"}


@pytest.mark.from_source
@pytest.mark.xfail(reason="shows that a failure in the second process fails the test")
def test_a_marked_test_does_not_run_the_binaries() -> None:
    assert replication.__file__.endswith(".so")


@pytest.mark.parametrize("suffix", [".py", ".pxd", ".so"])
def test_an_old_or_missing_binary_stops_the_node_and_the_tests(
    copy: Path, suffix: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(typed_modules, "PACKAGE", copy)
    monkeypatch.delenv(typed_modules.SOURCE_VARIABLE, raising=False)
    monkeypatch.setattr(supervisor, "set_up_log", lambda _: pytest.fail("the node started"))
    assert not typed_modules.build_problem()
    for path in copy.glob(f"*{suffix}"):
        if suffix == ".so":
            path.unlink()
        else:
            path.write_text(path.read_text() + "# an edit\n")
    assert supervisor.run(Config()) == 2
    assert "progress.py; run `make setup`" in capsys.readouterr().err
    with pytest.raises(pytest.UsageError):
        from_source.pytest_sessionstart()


def test_a_module_that_runs_from_source_may_be_edited(
    copy: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(from_source, "ROOT", copy.parent)
    monkeypatch.setattr(typed_modules, "PACKAGE", copy)
    monkeypatch.setenv(typed_modules.SOURCE_VARIABLE, "1")
    (copy / "progress.py").write_text("# an edit\n")
    from_source.pytest_sessionstart()
    monkeypatch.setattr(typed_modules, "ALWAYS_COMPILED", {"kvnode.progress"})
    with pytest.raises(pytest.UsageError, match=r"progress\.py"):
        from_source.pytest_sessionstart()


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize(
    "edited", ["wal/wal_writer.pyx", "bytes/thread_start.pxd", "bytes/threads.h"]
)
def test_an_edit_of_an_extensions_input_stops_the_tests(
    tmp_path: Path, edited: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    core = tmp_path / "kvnode/_core"
    shutil.copytree(ROOT / "kvnode/_core", core, copy_function=os.symlink)
    monkeypatch.setattr(from_source, "ROOT", tmp_path)
    monkeypatch.setattr(typed_modules, "PACKAGE", core)
    from_source.pytest_sessionstart()
    text = (core / edited).read_text()
    (core / edited).unlink()
    (core / edited).write_text(text + "\n")
    with pytest.raises(pytest.UsageError, match=r"wal_writer\.pyx") as refusal:
        from_source.pytest_sessionstart()
    assert "crc32c" not in str(refusal.value)


@needs_binaries
@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("replication", "maybe_commit"),
        ("replication", "_on_rejection"),
        ("replication", "APPEND"),
        ("replication", "Message"),
        ("log", "PendingWrite"),
        ("node", "replication"),
    ],
)
def test_a_patch_without_effect_is_an_error(module: str, name: str) -> None:
    with pytest.raises(TypeError, match="would ignore"):
        setattr(import_module(f"kvnode.raft.{module}"), name, None)


@pytest.mark.parametrize(
    ("old", "new", "finding"),
    [
        ("paused, ", "", "declare Progress.paused"),
        ("public str", "readonly str", "make Progress.state public"),
        ("cpdef bint window_full", "cdef bint window_full", "make window_full cpdef"),
    ],
)
def test_the_lint_finds_what_would_fail_only_when_compiled(
    copy: Path, old: str, new: str, finding: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checks, "ROOT", copy.parent)
    types = copy / "progress.pxd"
    types.write_text(types.read_text().replace(old, new))
    assert checks.check_typed() == [f"kvnode/progress.pxd: {finding}"]
