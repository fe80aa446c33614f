"""A command's credentials don't reach `ps`. Only `lock` and `watch` pass them to a program."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from kvnode import Client
from tests.support.clients.commands import KVNODE
from tests.support.servers.node import Node
from tests.support.waiting import SECONDS_MAX, wait_until

pytestmark = pytest.mark.full

DUMP = "sh -c 'env > part && mv part seen'"
NAMES = "USER", "PASSWORD", "AUTH_JWT_TOKEN", "CERT", "KEY", "CURVE_KEY", "IDENTITY"
SECRETS = {f"{tool}_{name}": "s3cret" for tool in ("KVNODE", "ETCDCTL") for name in NAMES}


@pytest.mark.parametrize(
    "line",
    [
        f"exec --prefix /app/ -- {DUMP}",
        f'render template out --prefix /app/ --reload "{DUMP}"',
        f'render template out --prefix /app/ --check "{DUMP} {{file}}"',
        f'register web h:1 --check "{DUMP}"',
    ],
    ids=["exec", "reload", "render's check", "register's check"],
)
def test_no_program_inherits_credentials(node: Node, tmp_path: Path, line: str) -> None:
    assert "s3cret" not in environment_of_program(node, tmp_path, line)


@pytest.mark.parametrize("line", ["lock job", "watch /app/a --rev 1"])
def test_lock_and_watch_pass_the_environment_on(node: Node, tmp_path: Path, line: str) -> None:
    seen = environment_of_program(node, tmp_path, f"{line} -- {DUMP}")
    assert {f"{name}=s3cret" for name in SECRETS} <= set(seen.splitlines())
    assert "WITHHELD" not in seen and "SPT_NOENV" not in seen


def environment_of_program(node: Node, tmp_path: Path, line: str) -> str:
    kept = {"KVNODE_ENDPOINTS": node.endpoint, "DB_PASSWORD": "own"}
    unused = "--token=", "--cert=", "--key=", "--curve-key="
    (tmp_path / "template").write_text('{{ key("a") }}')
    with Client(node.endpoint, SECONDS_MAX) as client:
        client.put("/app/a", "1")
    command = [*KVNODE, *unused, *shlex.split(line)]
    with subprocess.Popen(command, cwd=tmp_path, env=os.environ | SECRETS | kept) as process:
        try:
            seen = wait_until((tmp_path / "seen").read_text, retry_on=FileNotFoundError)
        finally:
            process.terminate()
    assert {f"{name}={value}" for name, value in kept.items()} <= set(seen.splitlines())
    return seen


def test_a_withheld_login_is_not_replaced_by_the_contexts(tmp_path: Path) -> None:
    folder = tmp_path / "kvnode"
    (folder / "contexts").mkdir(parents=True)
    (folder / "contexts/admin").write_text("user=root:secret\n")
    (folder / "context").write_text("admin")
    script = """
import os, sys
from kvnode.cli.catalog import load
from kvnode.cli.global_flags import setting
from kvnode.cli.secrets import withholding_credentials
with withholding_credentials():
    args = load("get").parse("get", [])
    args.failure_notes = set()
    print(setting(args, "user"), flush=True)
    if len(sys.argv) > 1:
        os.execv(sys.executable, sys.orig_argv[:3])
"""

    def users_of_parent_and_child(**variables: str) -> list[str]:
        environment = {"XDG_CONFIG_HOME": str(tmp_path), **variables}
        command = sys.executable, "-c", script, "parent"
        return subprocess.check_output(command, env=environment, text=True).split()

    assert users_of_parent_and_child(KVNODE_USER="shop") == ["shop", "None"]
    assert users_of_parent_and_child(ETCDCTL_AUTH_JWT_TOKEN="t")[1] == "None"
    assert users_of_parent_and_child(KVNODE_USER="", KVNODE_IDENTITY="k") == ["root:secret"] * 2


@pytest.mark.parametrize(
    "line",
    [
        "render template out --prefix /app/ --follow --user=root:s3cret",
        "--user root --password s3cret watch a",
        "watch a --token s3cret",
        "make-mirror 127.0.0.1:1 --dest-user root:s3cret --auth-jwt-token=s3cret",
        "register web h:1 --check 'curl http://ann:s3cret@127.0.0.1:1/'",
        "lock outer -- sh -c 'touch started; exec cat' --password=s3cret",
    ],
    ids=["user", "password", "token", "destination", "URL", "under a lock"],
)
def test_ps_shows_no_password(node: Node, tmp_path: Path, line: str) -> None:
    (tmp_path / "template").write_text("text")
    command = [*KVNODE, f"--endpoints={node.endpoint}", *shlex.split(line)]
    with subprocess.Popen(command, cwd=tmp_path, stdin=subprocess.PIPE) as process:

        def ps(*options: str) -> str:
            return subprocess.run(["ps", "ww", *options], capture_output=True, text=True).stdout

        try:
            wait_until(lambda: re.search(r"\(hidden\)|:\*\*\*@", ps(str(process.pid))), seconds=30)
            assert "s3cret" not in ps(str(process.pid)) and node.endpoint in ps(str(process.pid))
            name = Path(KVNODE[0]).name
            wait_until(lambda: ps("-o", "comm=", str(process.pid)).strip() == name, seconds=30)
            if line.startswith("lock"):
                wait_until((tmp_path / "started").exists)
                assert "s3cret" not in ps("--ppid", str(process.pid))
        finally:
            process.terminate()
