"""Commands and nodes take and print the same bytes in every locale."""

import json
import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from kvnode.client.client import Client
from tests.support.clients.commands import KVNODE
from tests.support.servers.node import Node
from tests.support.servers.process import Server

pytestmark = pytest.mark.slow(seconds=20)

WORD = "設定"
FOLDER = f"{WORD}\udce9"  # The last byte is not UTF-8.
FRESH = ["env"]  # With a prefix, a node starts its own Python, which reads the locale.

# Each command, in this order, and whether it must print WORD.
COMMANDS = {
    "validate {w}.yaml": False,
    "import {w}.yaml --prefix /{w}/ -m {w}": True,
    "put /{w}/other {w}": False,
    "get /{w}/ --prefix": True,
    "get /{w}/ --prefix -w fields": True,
    "history /{w}/{w}": True,
    "blame /{w}/{w}": True,
    "du": True,
    "export --prefix /{w}/": True,
    "export --prefix /{w}/ --output {w}.json": False,
    "render {w}.j2 - --prefix /{w}/": True,
    "lock {w} printenv ETCD_LOCK_KEY": True,
    "revert 2": True,
    "diff {w}.yaml --prefix /{w}/ -w markdown": True,
    "role add {w}": True,
    "role grant-permission {w} read /{w}/": True,
    "role get {w}": True,
    "member list -w table": True,
    "snapshot save {w}.db": True,
    "snapshot restore {w}.db --data-dir {w}.restored": False,
    "verify {w}.restored": False,
    "backup --archive {w}.archive": False,
    "config show --name {w}": True,
}


@pytest.fixture(scope="module", params=["ISO-8859-1", "EUC-JP", "ANSI_X3.4-1968", "UTF-8"])
def env(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The variables for a locale with this encoding."""
    if not shutil.which("locale-gen", path="/usr/sbin"):
        pytest.skip("needs Debian's package locales")
    folder = tmp_path_factory.mktemp("locales")
    # It warns, with status 1, of the categories that POSIX lacks.
    subprocess.run(["localedef", "--quiet", "-i", "POSIX", "-f", request.param, folder / "other"])
    variables = os.environ | {"LOCPATH": str(folder), "LC_ALL": "other", "PYTHONUTF8": ""}
    found = subprocess.check_output(["locale", "charmap"], env=variables, text=True)
    assert found.strip() == request.param
    return variables


def test_a_node_and_an_import(tmp_path: Path, env: dict[str, str]) -> None:
    log = tmp_path / f"{FOLDER}.log"
    node = Node(
        tmp_path / FOLDER, "--log-format=console", f"--log-outputs={log}", env=env, prefix=FRESH
    )
    with node, Client(node.endpoint, timeout=60) as client:
        source = tmp_path / f"{FOLDER}.json"
        source.write_text(json.dumps({WORD: "1"}))
        command = [*KVNODE, "--endpoints", node.endpoint]
        words = ["import", str(source), "--prefix", f"/{WORD}/"]
        assert f"+ /{WORD}/{WORD}".encode() in subprocess.check_output(command + words, env=env)
        assert client.get(f"/{WORD}/{WORD}").value == b"1"
        client.defragment(timeout=60)
        with Server([*command, "watch", f"/{WORD}/", "--prefix", "--rev=1"], bool, env) as watch:
            watch.wait_line(WORD)
    assert "Traceback" not in "".join(node.tail)
    subprocess.run([*KVNODE, "verify", node.data_dir], env=env, check=True, capture_output=True)


@pytest.mark.parametrize("env", ["ISO-8859-1"], indirect=True)
def test_the_restart_keeps_the_name_and_the_variables(tmp_path: Path, env: dict[str, str]) -> None:
    etcdctl = tmp_path / "etcdctl"
    etcdctl.symlink_to(Path(sys.executable).with_name("kvnode"))
    assert subprocess.check_output([etcdctl, "version"], env=env).startswith(b"etcdctl version")
    with Node(tmp_path / "data") as node:
        child = ["sh", "-c", 'echo "$PYTHONUTF8|$LC_ALL|$0"', FOLDER]
        command = [etcdctl, "--endpoints", node.address, "lock", "name", "--", *child]
        assert subprocess.check_output(command, env=env) == os.fsencode(f"|other|{FOLDER}\n")


@pytest.mark.parametrize("env", ["ISO-8859-1"], indirect=True)
def test_commands_that_print_keys_or_take_paths(tmp_path: Path, env: dict[str, str]) -> None:
    folder = tmp_path / FOLDER
    folder.mkdir()
    (folder / f"{WORD}.yaml").write_text(f"{WORD}: {WORD}\n")
    (folder / f"{WORD}.j2").write_text('{{ keys("") }}')
    failed = {}
    with Node(folder / "data", f"--name={WORD}", env=env, prefix=FRESH) as node:
        for line, prints_word in COMMANDS.items():
            done = subprocess.run(
                [*KVNODE, *shlex.split(line.format(w=WORD))],
                env=env | {"KVNODE_ENDPOINTS": node.address},
                cwd=folder,
                capture_output=True,
                timeout=60,
            )
            status = 1 if line.startswith("diff") else 0
            if done.returncode != status or (prints_word and WORD.encode() not in done.stdout):
                failed[line] = done.stdout + done.stderr
    assert not failed, str(failed)
