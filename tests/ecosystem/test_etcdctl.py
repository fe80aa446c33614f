"""Runs every command that a single member can serve with etcdctl 3.7 and Debian's 3.4."""

import contextlib
import json
import os
import shutil
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.ecosystem.suite import Result, add_result
from tests.ecosystem.targets import Target
from tests.support.servers.etcd import VERSION, find, why_missing
from tests.support.waiting import wait_until

COMMAND_SECONDS_MAX = 40
CASES: list[Callable[[Ctl], None]] = []


def debian() -> Path | None:
    """Returns the path of Debian's etcdctl 3.4, or None. Installs it if running as root."""
    path = shutil.which("etcdctl", path="/usr/bin")
    if path is None and os.geteuid() == 0 and shutil.which("apt-get"):
        for words in (["install"], ["update"], ["install"]):
            done = subprocess.run(
                ["apt-get", "-qq", "-y", *words, *(["etcd-client"] * ("install" in words))],
                capture_output=True,
                timeout=300,
                env=os.environ | {"DEBIAN_FRONTEND": "noninteractive"},
            )
            if done.returncode == 0 and "install" in words:
                break
        path = shutil.which("etcdctl", path="/usr/bin")
    if path is None:
        return None
    text = subprocess.run(
        [path, "version"], capture_output=True, text=True, env=os.environ | {"ETCDCTL_API": "3"}
    ).stdout
    return Path(path) if "etcdctl version: 3.4" in text else None


class Ctl:
    """Runs etcdctl against a server. Each version has its own key prefix."""

    def __init__(self, program: Path, target: Target, version: str) -> None:
        self.program, self.target, self.version = program, target, version
        self.prefix = f"/ctl-{version}/"
        self._env = os.environ | ({"ETCDCTL_API": "3"} if version == "3.4" else {})

    def argv(self, *words: str) -> list[str]:
        return [str(self.program), "--endpoints", self.target.endpoints, *words]

    def __call__(self, *words: str, stdin: str = "") -> str:
        """Runs a command, asserts that it succeeds, and returns its output."""
        done = self.attempt(*words, stdin=stdin)
        assert done.returncode == 0, f"{words}: {done.stdout}{done.stderr}"
        return done.stdout.strip()

    def attempt(self, *words: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            self.argv(*words),
            input=stdin,
            capture_output=True,
            text=True,
            env=self._env,
            timeout=COMMAND_SECONDS_MAX,
        )

    def json(self, *words: str) -> dict:
        return json.loads(self(*words, "-w", "json"))

    @contextlib.contextmanager
    def running(self, *words: str) -> Iterator[Lines]:
        """Starts a long-running command, and kills it when the block ends."""
        process = subprocess.Popen(
            self.argv(*words),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            stdin=subprocess.PIPE,
            text=True,
            env=self._env,
        )
        try:
            yield Lines(process)
        finally:
            process.kill()
            process.wait()


class Lines:
    """Collects a command's output as it is printed."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process, self.lines = process, list[str]()
        self._more = threading.Condition()
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            with self._more:
                self.lines.append(line.rstrip("\n"))
                self._more.notify_all()

    def wait(self, count: int) -> list[str]:
        """Waits for the first `count` lines and returns them."""
        with self._more:
            came = self._more.wait_for(lambda: len(self.lines) >= count, COMMAND_SECONDS_MAX)
            assert came, self.lines
            return self.lines[:count]


def case(function: Callable[[Ctl], None]) -> Callable[[Ctl], None]:
    CASES.append(function)
    return function


@case
def put_get_del(c: Ctl) -> None:
    key = f"{c.prefix}a"
    assert c("put", key, "1") == "OK"
    assert c("get", key) == f"{key}\n1"
    assert c("put", key, "2", "--prev-kv") == f"OK\n{key}\n1"
    assert c("get", key, "--print-value-only") == "2"
    assert c("del", key, "--prev-kv") == f"1\n{key}\n2"
    assert c("get", key) == ""
    assert c("put", key, stdin="from stdin") == "OK"
    assert c("get", key, "--print-value-only") == "from stdin"


@case
def ranges(c: Ctl) -> None:
    p = f"{c.prefix}r/"
    for i in range(5):
        c("put", f"{p}{i}", str(9 - i))
    assert c("get", p, "--prefix", "--keys-only").split() == [f"{p}{i}" for i in range(5)]
    assert c("get", f"{p}1", f"{p}3", "--keys-only").split() == [f"{p}1", f"{p}2"]
    assert c("get", f"{p}0", "--from-key", "--limit", "2", "--print-value-only").split() == [
        "9",
        "8",
    ]
    assert (
        c(
            "get",
            p,
            "--prefix",
            "--sort-by",
            "VALUE",
            "--order",
            "ASCEND",
            "--limit",
            "1",
            "--print-value-only",
        )
        == "5"
    )
    assert c("get", p, "--prefix", "--consistency", "s", "--print-value-only").split()[0] == "9"
    assert c("del", f"{p}3", f"{p}9", "--prev-kv").split() == ["2", f"{p}3", "6", f"{p}4", "5"]
    assert c("del", p, "--prefix") == "3"


@case
def revisions(c: Ctl) -> None:
    key = f"{c.prefix}v"
    first = c.json("put", key, "1")["header"]["revision"]
    last = c.json("put", key, "2")["header"]["revision"]
    assert c("get", key, "--rev", str(first), "--print-value-only") == "1"
    fields = c("get", key, "-w", "fields")
    assert f'"ModRevision" : {last}' in fields and '"Version" : ' in fields
    assert c("compaction", str(last)) == f"compacted revision {last}"
    refused = c.attempt("get", key, "--rev", str(first))
    assert refused.returncode != 0
    assert "required revision has been compacted" in refused.stderr + refused.stdout


@case
def transactions(c: Ctl) -> None:
    key = f"{c.prefix}t"
    c("put", key, "1")
    compares = f'value("{key}") = "1"\nversion("{key}") > "0"\n\n'
    script = f"{compares}put {key} 2\nget {key}\n\nget {key}\n\n"
    assert c("txn", stdin=script) == f"SUCCESS\n\nOK\n\n{key}\n2"
    assert c("txn", stdin=script) == f"FAILURE\n\n{key}\n2"


@case
def watch(c: Ctl) -> None:
    p = f"{c.prefix}w/"
    first = c.json("put", f"{p}a", "1")["header"]["revision"]
    with c.running("watch", p, "--prefix", "--rev", str(first), "--prev-kv") as out:
        assert out.wait(3) == ["PUT", f"{p}a", "1"]
        c("put", f"{p}a", "2")
        assert out.wait(8)[3:] == ["PUT", f"{p}a", "1", f"{p}a", "2"]
        c("del", f"{p}a")
        assert out.wait(13)[8:11] == ["DELETE", f"{p}a", "2"]


@case
def watch_interactive(c: Ctl) -> None:
    key = f"{c.prefix}i"
    first = c.json("put", key, "1")["header"]["revision"]
    with c.running("watch", "-i") as out:
        assert out.process.stdin is not None
        out.process.stdin.write(f"watch --rev {first} {key}\n")
        out.process.stdin.flush()
        assert out.wait(3) == ["PUT", key, "1"]
        out.process.stdin.write("progress\n")
        out.process.stdin.flush()
        assert out.wait(4)[3].startswith("progress notify: ")


@case
def leases(c: Ctl) -> None:
    key = f"{c.prefix}l"
    words = c("lease", "grant", "60").split()
    assert words[0] == "lease" and words[2:] == ["granted", "with", "TTL(60s)"]
    c("put", key, "1", "--lease", words[1])
    left = c("lease", "timetolive", words[1], "--keys")
    assert left.startswith(f"lease {words[1]} granted with TTL(60s), remaining(")
    assert left.endswith(f"attached keys([{key}])")
    assert words[1] in c("lease", "list")
    assert (
        c("lease", "keep-alive", "--once", words[1]) == f"lease {words[1]} keepalived with TTL(60)"
    )
    assert c("lease", "revoke", words[1]) == f"lease {words[1]} revoked"
    assert c("get", key) == ""
    assert c("lease", "timetolive", words[1]) == f"lease {words[1]} already expired"


@case
def lease_keeps_alive(c: Ctl) -> None:
    key = f"{c.prefix}k"
    lease = c("lease", "grant", "2").split()[1]
    c("put", key, "1", "--lease", lease)
    with c.running("lease", "keep-alive", lease) as out:
        out.wait(4)
        assert c("get", key, "--print-value-only") == "1"
    wait_until(lambda: c("get", key) == "", "it expires")


@case
def lock_and_elect(c: Ctl) -> None:
    assert c("lock", f"{c.prefix}lock", "echo", "inside") == "inside"
    with c.running("elect", f"{c.prefix}e", "one") as first:
        first.wait(2)
        with c.running("elect", f"{c.prefix}e", "--listen") as seen:
            assert "one" in seen.wait(2)


@case
def mirror(c: Ctl) -> None:
    p = f"{c.prefix}m/"
    c("put", f"{p}a", "1")
    destination = c.target.members[0].address
    words = ["make-mirror", "--prefix", p, "--dest-prefix", f"{c.prefix}copy/", destination]
    if c.version == "3.4":
        words.insert(3, "--no-dest-prefix=false")
    with c.running(*words):

        def copied() -> bool:
            return c("get", f"{c.prefix}copy/a", "--print-value-only") == "1"

        wait_until(copied, "the base")
        c("put", f"{p}b", "2")
        wait_until(lambda: c("get", f"{c.prefix}copy/b", "--print-value-only") == "2", "an update")


@case
def maintenance(c: Ctl) -> None:
    members = c.json("member", "list")["members"]
    assert len(members) == len(c.target.members)
    status = c.json("endpoint", "status")[0]["Status"]
    assert status["leader"] in [member["ID"] for member in members] and status["dbSize"] > 0
    assert "is healthy" in c("endpoint", "health") or c.version == "3.4"
    assert c.json("endpoint", "hashkv")[0]["HashKV"]["hash"] > 0
    assert c("alarm", "list") == ""
    assert c("alarm", "disarm") == ""
    assert "Finished defragmenting etcd member" in c("defrag")
    assert len(c("endpoint", "status", "-w", "table").splitlines()) == 4 + len(members)


@case
def refused(c: Ctl) -> None:
    done = c.attempt("put", "", "x")
    assert done.returncode != 0 and "key is not provided" in done.stderr + done.stdout
    done = c.attempt("put", f"{c.prefix}x", "x", "--lease", "4d2")
    assert done.returncode != 0 and "requested lease not found" in done.stderr + done.stdout


@case
def users(c: Ctl) -> None:
    """Runs last, because it enables authentication."""
    for name in ("root", "ann"):
        c("user", "add", f"{name}:pw")
    c("role", "add", "mine")
    c("role", "grant-permission", "mine", "readwrite", c.prefix, "--prefix")
    assert c("user", "grant-role", "ann", "mine") == "Role mine is granted to user ann"
    assert c("auth", "enable") == "Authentication Enabled"
    root, ann = ["--user", "root:pw"], ["--user", "ann:pw"]
    try:
        assert c(*ann, "put", c.prefix + "a", "1") == "OK"
        assert c(*ann, "get", c.prefix + "a", "--print-value-only") == "1"
        for words, message in (
            ([*ann, "put", "other", "1"], "permission denied"),
            (["put", "other", "1"], "user name is empty"),
            (["--user", "ann:x", "get", "a"], "authentication failed"),
            ([*root, "user", "delete", "root"], "invalid auth management"),
        ):
            done = c.attempt(*words)
            assert done.returncode and message in done.stderr, done
        assert c(*root, "user", "list").split() == ["ann", "root"]
        assert "mine" in c(*ann, "user", "get", "ann")
        assert f"(prefix {c.prefix})" in c(*ann, "role", "get", "mine")
    finally:
        assert c(*root, "auth", "disable") == "Authentication Disabled"
    for name in ("root", "ann"):
        c("user", "delete", name)
    for name in ("root", "mine"):
        c("role", "delete", name)


@pytest.mark.parametrize("version", [VERSION, "3.4"])
def test_etcdctl(server: Target, version: str) -> None:
    program = find("etcdctl") if version == VERSION else debian()
    if program is None:
        pytest.skip(why_missing() if version == VERSION else "needs Debian's etcd-client 3.4")
    ctl, begun = Ctl(program, server, version), time.monotonic()
    result = Result(f"etcdctl {version}", server.name)
    for function in CASES:
        ctl("del", ctl.prefix, "--prefix")
        try:
            function(ctl)
            result.ok += 1
        except (AssertionError, KeyError, ValueError, subprocess.TimeoutExpired) as error:
            result.failed.append(f"{function.__name__}: {error!r}")
    result.seconds = time.monotonic() - begun
    add_result(result)
    assert not result.failed, "\n".join(result.failed)
