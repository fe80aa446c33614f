"""A pytest plugin that keeps the settings of the user's shell away from the tests.

It acts before the workers start, so they and all programs under test inherit the result.
"""

import os
import re
import resource
import tempfile
import time
from collections.abc import Iterator
from fnmatch import fnmatchcase

import pytest

from kvnode.base.system import open_files
from kvnode.cli.global_flags import config_path

REMOVED = (
    "KVNODE_*",
    "ETCD_*",
    "ETCDCTL_*",
    "AWS_*",
    "KUBERNETES_*",
    "NOTIFY_SOCKET",
    "WATCHDOG_*",
    "*COLOR*",
    "TTY_*",
    "COLUMNS",
    "LINES",
    "LC_*",
    "LANGUAGE",
    "*DISPLAY",
    "BROWSER",
    "PYTHONIOENCODING",
    "PYTHONUNBUFFERED",
    "BASH_ENV",
    "CDPATH",
)
TEST_SETTINGS = (
    "KVNODE_TEST_*",
    "KVNODE_*NETNS*",
    "KVNODE_FROM_SOURCE",
    "KVNODE_PEERS",
    "KVNODE_RAFT_SEEDS",
    "KVNODE_CORRUPTION_TRIALS",
    "KVNODE_REQUIRE_ETCD",
    "KVNODE_REWRITE",
    "KVNODE_SANITIZE",
    "KVNODE_SCREENSHOTS",
    "KVNODE_SEED",
)
MANY_FILES = 4096
LOOPBACK = "localhost,127.0.0.1,127.0.0.0/8,::1"


def matches(name: str, patterns: tuple[str, ...]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def bypass_proxy() -> None:
    """Sends loopback traffic directly. Go and pip still need the proxy for their downloads."""
    if any(name.lower().endswith("_proxy") for name in os.environ):
        hosts = os.environ.get("no_proxy") or os.environ.get("NO_PROXY")
        if hosts != "*":
            hosts = f"{hosts},{LOOPBACK}" if hosts else LOOPBACK
        os.environ.update(no_proxy=hosts, NO_PROXY=hosts, grpc_proxy="")


def shorten_tmp_path() -> None:
    """Tests put `tmp_path` into shell scripts, and into socket addresses of up to 107 bytes."""
    if not re.fullmatch(r"[\w/]{1,10}", tempfile.gettempdir()):
        os.environ["TMPDIR"] = tempfile.tempdir = "/tmp"
    if len(os.environ.get("LOGNAME", "")) > 8:  # pytest names a folder after the user
        os.environ["LOGNAME"] = str(os.getuid())


@pytest.hookimpl(tryfirst=True)
def pytest_sessionstart(session: pytest.Session) -> None:
    for name in list(os.environ):
        if matches(name, REMOVED) and not matches(name, TEST_SETTINGS):
            del os.environ[name]
    os.environ.update(LANG="C.UTF-8", TERM="xterm", TZ="UTC")
    time.tzset()
    os.umask(0o022)
    bypass_proxy()
    shorten_tmp_path()
    if os.path.exists(config_path()):  # the user's context may name a real cluster
        empty = tempfile.TemporaryDirectory()
        session.config.add_cleanup(empty.cleanup)
        os.environ["XDG_CONFIG_HOME"] = empty.name


@pytest.fixture
def many_files() -> Iterator[None]:
    """Raises the limit on open files for one test. The others must get by with a login's 1,024."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    if limits[1] < MANY_FILES:
        pytest.skip(f"needs {MANY_FILES} open files: raise `ulimit -Hn`")
    open_files.raise_limit()
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)
