"""The suite's own plugins: the user's shell, skipped tests, and processes that are left behind."""

import os
import re
import select
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.faults import netns
from tests.support.paths import ROOT
from tests.support.servers import etcd

SECONDS_MAX = 60


def start(folder: Path, plugin: str, tests: str, **variables: str) -> subprocess.Popen[str]:
    """Starts pytest with one plugin, and without the reaper's mark of this run."""
    (folder / "test_it.py").write_text(tests)
    variables |= {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    return subprocess.Popen(
        [
            "sh",
            "-c",
            'ulimit -Sm unlimited; exec "$@"',
            "sh",
            sys.executable,
            "-m",
            "pytest",
            "-qs",
            "-p",
            f"tests.support.plugins.{plugin}",
        ],
        cwd=folder,
        env=os.environ | variables,
        stdout=subprocess.PIPE,
        text=True,
    )


def test_the_users_settings_do_not_reach_a_test(tmp_path: Path) -> None:
    tests = """
import os, urllib.request
from kvnode.cli.global_flags import config_path

def test():
    assert "ETCDCTL_USER" not in os.environ and os.environ["KVNODE_SEED"] == "7"
    assert urllib.request.proxy_bypass("127.0.0.1") and not urllib.request.proxy_bypass("pypi.org")
    assert not os.path.exists(config_path()) and os.environ["TMPDIR"] == "/tmp"
"""
    (tmp_path / "config" / "kvnode").mkdir(parents=True)
    run = start(
        tmp_path,
        "environment",
        tests,
        ETCDCTL_USER="me",
        KVNODE_SEED="7",
        http_proxy="http://127.0.0.1:9",
        no_proxy="example.org",
        TMPDIR=str(tmp_path),
        XDG_CONFIG_HOME=str(tmp_path / "config"),
    )
    assert "1 passed" in run.communicate()[0]


def test_the_rules_for_smoke_tests(tmp_path: Path) -> None:
    tests = """
from tests.support.servers import etcd
import pytest

cases = pytest.mark.parametrize("n", [pytest.param(0, marks=pytest.mark.slow), "etcd", 1, 2, 3])

@cases
def test_plain(n): pass

@cases
@pytest.mark.smoke(cases=2)
def test_marked(n): assert etcd.find("etcd") is None

@pytest.mark.full
def test_full(): pass
"""
    (tmp_path / "tests/unit").mkdir(parents=True)
    (tmp_path / "tests/unit/test_unit.py").write_text(tests)
    (tmp_path / "test_unmarked.py").write_text("import a_missing_package")
    run = start(tmp_path, "smoke", tests, PYTEST_ADDOPTS="--smoke -rA", KVNODE_REQUIRE_ETCD="1")
    output, _ = run.communicate()
    assert run.returncode == 0, output
    assert set(re.findall(r"PASSED (.*)", output)) == {
        "test_it.py::test_marked[1]",
        "test_it.py::test_marked[2]",
        "tests/unit/test_unit.py::test_plain[1]",
        "tests/unit/test_unit.py::test_marked[1]",
        "tests/unit/test_unit.py::test_marked[2]",
    }


def test_after_smoke_repeats_only_the_tests_that_may_use_etcd(tmp_path: Path) -> None:
    tests = """
import pytest

@pytest.mark.smoke
@pytest.mark.parametrize("n", [1, 2])
def test_marked(n): pass
"""
    (tmp_path / "test_both.py").write_text(f"from tests.support.servers import etcd{tests}")
    output, _ = start(tmp_path, "smoke", tests, PYTEST_ADDOPTS="--after-smoke -rA").communicate()
    assert set(re.findall(r"PASSED (.*)", output)) == {
        "test_it.py::test_marked[2]",
        "test_both.py::test_marked[1]",
        "test_both.py::test_marked[2]",
    }


def test_skips_are_counted_by_reason(tmp_path: Path) -> None:
    tests = """
from tests.support.plugins.skips import need_programs

def test_one(): need_programs("sh", "no-such-program")
def test_two(): need_programs("no-such-program")
"""
    assert " 2  needs no-such-program\n" in start(tmp_path, "skips", tests).communicate()[0]


def test_no_skips_turns_a_skip_into_a_failure(tmp_path: Path) -> None:
    tests = """
import pytest

def test_in_the_body(): pytest.skip("needs root")

@pytest.mark.skip("needs git")
def test_by_a_mark(): pass

@pytest.mark.xfail
def test_expected_failure(): assert False
"""
    output, _ = start(tmp_path, "skips", tests, PYTEST_ADDOPTS="--no-skips").communicate()
    assert "1 failed, 1 xfailed, 1 error" in output and "needs root" in output


def test_a_skip_in_a_namespace_is_no_success(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "in_it.py"
    file.write_text("import pytest\ndef test(): pytest.skip('needs cgroups')")
    monkeypatch.setattr(netns, "ROOT", tmp_path)
    monkeypatch.setattr(netns, "UNSHARE", [])
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTEST_PLUGINS", "pytest_timeout")
    with pytest.raises(pytest.skip.Exception, match=r"^needs cgroups$"):
        netns.inside(file, "test")


def test_a_failure_in_a_thread_fails_the_run(tmp_path: Path, pytestconfig: pytest.Config) -> None:
    tests = """
from threading import Thread

def test():
    thread = Thread(target=open, args=["missing"])
    thread.start()
    thread.join()
"""
    filters = "\n  ".join(pytestconfig.getini("filterwarnings"))
    (tmp_path / "pytest.ini").write_text(f"[pytest]\nfilterwarnings = {filters}\n")
    output, _ = start(tmp_path, "skips", tests).communicate()
    assert "1 failed" in output and "FileNotFoundError" in output


def test_no_process_survives_a_killed_run(tmp_path: Path) -> None:
    tests = f"""
import os, signal, subprocess

def test():
    subprocess.Popen(["sleep", "{2 * SECONDS_MAX}"], start_new_session=True, env={{}})
    os.kill(os.getpid(), signal.SIGKILL)
"""
    with start(tmp_path, "reaper", tests) as run:
        assert run.wait() == -signal.SIGKILL
        poller = select.poll()
        poller.register(run.stdout, select.POLLHUP)
        assert poller.poll(1000 * SECONDS_MAX), "sleep still holds the pipe"


def test_an_old_go_skips_a_test_unless_etcd_is_required(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "go.mod").touch()
    (tmp_path / "go").write_text("#!/bin/sh\necho too old >&2; exit 1\n")
    (tmp_path / "go").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(etcd, "PEERS", tmp_path)
    monkeypatch.setattr(etcd, "_build_errors", {})
    monkeypatch.delenv("KVNODE_REQUIRE_ETCD", raising=False)
    with pytest.raises(pytest.skip.Exception, match="too old"):
        etcd.require("example")
    monkeypatch.setenv("KVNODE_REQUIRE_ETCD", "1")
    with pytest.raises(RuntimeError, match="too old"):
        etcd.find("example")
