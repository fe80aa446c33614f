"""A command's credentials reach neither the programs that it starts, nor `ps`."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
from pathlib import Path

import pytest

from kvnode import Client
from tests.support.clients.commands import KVNODE
from tests.support.servers.node import Node
from tests.support.waiting import SECONDS_MAX, wait_until

pytestmark = pytest.mark.full

DUMP = "sh -c 'env > part && mv part seen'"


@pytest.mark.parametrize(
    "line",
    [
        f"exec --prefix /app/ -- {DUMP}",
        f"lock job -- {DUMP}",
        f"watch /app/a --rev 1 -- {DUMP}",
        f'render template out --prefix /app/ --reload "{DUMP}"',
        f'render template out --prefix /app/ --check "{DUMP} {{file}}"',
        f'register web h:1 --check "{DUMP}"',
    ],
    ids=["exec", "lock", "watch", "reload", "render's check", "register's check"],
)
def test_no_program_inherits_credentials(node: Node, tmp_path: Path, line: str) -> None:
    names = "USER", "PASSWORD", "AUTH_JWT_TOKEN", "CERT", "KEY", "CURVE_KEY", "IDENTITY"
    secrets = {f"{tool}_{name}": "s3cret" for tool in ("KVNODE", "ETCDCTL") for name in names}
    kept = {"KVNODE_ENDPOINTS": node.endpoint, "DB_PASSWORD": "own"}
    unused = "--token=", "--cert=", "--key=", "--curve-key="
    (tmp_path / "template").write_text('{{ key("a") }}')
    with Client(node.endpoint, SECONDS_MAX) as client:
        client.put("/app/a", "1")
    command = [*KVNODE, *unused, *shlex.split(line)]
    with subprocess.Popen(command, cwd=tmp_path, env=os.environ | secrets | kept) as process:
        try:
            seen = wait_until((tmp_path / "seen").read_text, retry_on=FileNotFoundError)
        finally:
            process.terminate()
    assert "s3cret" not in seen
    assert {f"{name}={value}" for name, value in kept.items()} <= set(seen.splitlines())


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
