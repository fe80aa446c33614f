"""Builds the upstream suites, and runs one of their tests in isolation.

The tests use fixed ports, write into their working directory, and can hang. So each gets its own
directory, a time limit, and network and PID namespaces, which end with all that it has started.
"""

import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

from tests.support.paths import ROOT
from tests.support.servers import etcd

BUILD = ROOT / "build" / "upstream"
ETCDUTL = BUILD / "etcdutl"  # the one in tests/peers has only two of its commands
SERVERS = "etcd", "kvnode"
GATEWAYS = 4
LEFT_OUT = {"e2e/TestEtcdPeerLocalAddr"}  # it needs a route to the internet
RUN_ALONE = (
    "common/",  # its limits of about 10 s include the start of three members with TLS
    "e2e/TestWatchDelay",
    "e2e/TestGracefulShutdown",
    "e2e/TestCtlV3AuthCertCNWithWithConcurrentOperation",
    "e2e/TestEtcdHealthyWithTinySnapshotCatchupEntries",
)
"""Prefixes of the tests with tight time limits. On two cores, they can fail beside others."""
SETTINGS = {
    "EXPECT_DEBUG": "1",  # print the output of the programs that a test starts
    "E2E_TEST_MINIMAL": "true",  # `common` leaves out its cluster with self-signed certificates
}
ISOLATED = (
    "unshare", *(("--map-root-user",) if os.geteuid() else ()),
    "--net", "--pid", "--fork", "--kill-child", "--mount-proc",
    # The shell stays, as process 1, to reap the children of a server that a test has killed.
    "sh", "-c", 'PATH=$PATH:/usr/sbin ip link set lo up && "$@"; exit', "sh",
)  # fmt: skip
"""Runs the command that follows it with a network of only loopback."""


@dataclass(frozen=True)
class Suite:
    name: str
    module: str  # the folder, beside this file, whose go.mod pins it
    package: str
    test_seconds_max: int  # with all subtests, each of which may start a cluster

    @property
    def binary(self) -> Path:
        return BUILD / f"{self.name}.test"

    def tests(self) -> list[str]:
        """Returns the full name of each test, such as `e2e/TestCtlV3Lock`."""
        listed = subprocess.check_output([self.binary, "-test.list=^Test"], text=True).split()
        return [name for test in listed if (name := f"{self.name}/{test}") not in LEFT_OUT]


SUITES = {
    suite.name: suite
    for suite in (
        Suite("e2e", "etcd", "go.etcd.io/etcd/tests/v3/e2e", test_seconds_max=150),
        Suite("common", "etcd", "go.etcd.io/etcd/tests/v3/common", test_seconds_max=600),
        Suite("kubernetes", "kubernetes", ".", test_seconds_max=150),
    )
}


def build() -> None:
    """Compiles the suites and etcdutl. Errors: CalledProcessError, after Go has printed why."""

    def go(module: str, *arguments: str | Path) -> None:
        subprocess.run(["go", *arguments], cwd=Path(__file__).parent / module, check=True)

    for suite in SUITES.values():
        print(f"building {suite.name}", flush=True)
        go(suite.module, "test", "-c", "-vet=off", "-tags=e2e", "-o", suite.binary, suite.package)
    go("etcd", "build", "-o", ETCDUTL, "go.etcd.io/etcd/etcdutl/v3")


def log_path(server: str, test: str) -> Path:
    return BUILD / server / f"{test}.log"


class Runner:
    """Runs tests against one server. Several threads may call `run`."""

    def __init__(self, server: str) -> None:
        self.server = server
        self.fixtures = etcd.module_folder(f"go.etcd.io/etcd/tests/v3@v{etcd.VERSION}") / "fixtures"
        self.sample_config = etcd.module_folder("go.etcd.io/etcd/v3") / "etcd.conf.yml.sample"
        self.programs = BUILD / server / "bin"
        shutil.rmtree(self.programs, ignore_errors=True)
        self.programs.mkdir(parents=True)
        (self.programs / "etcdctl").symlink_to(etcd.require("etcdctl"))
        (self.programs / "etcdutl").symlink_to(ETCDUTL)
        if server == "etcd":
            (self.programs / "etcd").symlink_to(etcd.require("etcd"))
        else:
            _write_wrapper(self.programs / "etcd")

    def run(self, test: str, first_line: str) -> None:
        """Runs a test with its subtests, and writes `first_line` and the output to `log_path`."""
        suite, name = SUITES[test.partition("/")[0]], test.partition("/")[2]
        log = log_path(self.server, test)
        log.parent.mkdir(exist_ok=True)
        # The path is short, because it is part of the addresses of Unix sockets.
        with tempfile.TemporaryDirectory(dir="/tmp") as top, log.open("w") as output:
            output.write(first_line)
            output.flush()
            # The tests find these two files at their places in etcd's repository.
            folder = Path(top, "tests", suite.name)
            folder.mkdir(parents=True)
            (folder.parent / "fixtures").symlink_to(self.fixtures)
            Path(top, self.sample_config.name).symlink_to(self.sample_config)
            subprocess.run(
                [
                    *("timeout", "--foreground", "--signal=KILL", str(suite.test_seconds_max)),
                    *ISOLATED,
                    suite.binary,
                    f"-bin-dir={self.programs}",
                    f"-test.run=^{name}$",
                    "-test.v=test2json",
                ],
                cwd=folder,
                # The user's ETCD_* variables and proxies stay outside.
                env={"PATH": os.environ["PATH"], "HOME": top, "TMPDIR": top} | SETTINGS,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )


def _write_wrapper(path: Path) -> None:
    """The tests read the server's log through a terminal, where kvnode would not choose JSON."""
    link = path.parent / "installed" / "etcd"  # under this name, kvnode takes etcd's command line
    link.parent.mkdir()
    link.symlink_to(Path(sys.executable).with_name("kvnode"))
    settings = f"KVNODE_GATEWAYS={GATEWAYS} KVNODE_LOG_FORMAT=json"
    path.write_text(f'#!/bin/sh\n{settings} exec {shlex.quote(str(link))} "$@"\n')
    path.chmod(0o755)
