"""Runs docs/guides/start-a-cluster.md on three machines. test_networks.py starts this.

A machine is a network namespace with an /etc of its own. Scripts stand in for ssh and systemctl.
"""

import os
import re
import shutil
import socket
import ssl
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.faults.netns import Net
from tests.support.paths import ROOT
from tests.support.servers.etcd import find
from tests.support.servers.node import _is_ready
from tests.support.waiting import wait_until

PAGE = (ROOT / "docs/guides/start-a-cluster.md").read_text().replace("10.0.0.", "10.99.0.")
_, WITH_TLS = PAGE.split("\n## Bootstrap a cluster with TLS and authentication\n")
BLOCKS = re.findall(r"^```\w+\n(.*?)^```", WITH_TLS.replace("\\\n", ""), re.M | re.S)
CREATE, COPY, START, USERS, PUT, RENEW, _, ADD_MEMBER = BLOCKS
PROGRAMS = {
    "kvnode": f'exec "{sys.executable}" -m kvnode "$@"',
    # `etcdctl put` ignores the variable, and other commands refuse to have both.
    "etcdctl": f"""
        unset ETCDCTL_COMMAND_TIMEOUT
        exec "{find("etcdctl") or "kvnode"}" --command-timeout=60s "$@"
    """,
    "ssh": """
        if [ "$1" = -l ]; then shift 2; fi
        machine=m$((${1##*.} - 1))
        shift
        cd "$HOME/$machine"
        exec ip netns exec $machine sh -ec "mount --bind etc /etc; $*"
    """,
    # The node stays root, since another user may be unable to read this checkout.
    "systemctl": """
        setpriv --reuid kvnode --regid kvnode --clear-groups cat /etc/kvnode/* > /dev/null
        set -a
        . /etc/default/kvnode
        kvnode serve > log 2>&1 &
    """,
}


def prepare() -> None:
    Path("bin").mkdir()
    for name, script in PROGRAMS.items():
        Path("bin", name).write_text(f"#!/bin/sh -e\n{script}\n")
        Path("bin", name).chmod(0o755)
    for member in range(4):
        etc = Path(f"m{member}/etc")
        (etc / "default").mkdir(parents=True)
        (etc / "passwd").write_text("root:x:0:0::/:\nkvnode:x:999:999::/:\n")
        (etc / "group").write_text("root:x:0:\nkvnode:x:999:\n")
        shutil.copy("/etc/ld.so.cache", etc)


def shell(script: str, fails: bool = False) -> str:
    home = os.getcwd()
    done = subprocess.run(
        ["bash", "-ec", script],
        env={"PATH": f"{home}/bin:{os.environ['PATH']}", "HOME": home, "PYTHONPATH": str(ROOT),
             "ETCDCTL_COMMAND_TIMEOUT": "60s", "ETCDCTL_DIAL_TIMEOUT": "60s"},
        capture_output=True,
        text=True,
        timeout=120,
    )  # fmt: skip
    assert bool(done.returncode) == fails, done.stderr
    return done.stderr if fails else done.stdout


def connect(member: int, port: int, ca: str, own: str = "") -> ssl.SSLSocket:
    context = ssl.create_default_context(cafile=ca)
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    if own:
        context.load_cert_chain(f"{own}.crt", f"{own}.key")
    host = Net.address(member)
    return context.wrap_socket(socket.create_connection((host, port), 60), server_hostname=host)


def is_ready(member: int) -> bool:
    log = Path(f"m{member}/log")
    return log.exists() and any(map(_is_ready, log.read_text().splitlines()))


def has_reloaded(member: int) -> bool:
    """It connects with the files from before the renewal."""
    wanted = ssl.PEM_cert_to_DER_cert(Path(f"certs/members/n{member + 1}/server.crt").read_text())
    with connect(member, 2379, "old/ca.crt", "old/users/shop/client") as connection:
        return connection.getpeercert(binary_form=True) == wanted


def test_the_guide(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    commands = re.split(r"[\n;&|]+", (CREATE + START + USERS + PUT).strip())
    print(f"{len(commands)} commands beside the copying of files")
    assert len(commands) <= 12

    monkeypatch.chdir(tmp_path)
    Net(4)
    prepare()
    shell(CREATE + COPY + START)
    wait_until(lambda: all(map(is_ready, range(3))))
    assert shell(USERS + PUT).endswith("Authentication Enabled\nOK\n")

    as_root = USERS.splitlines(keepends=True)[0]
    as_shop = as_root.replace("/root/", "/shop/")
    assert "permission denied" in shell(as_root + PUT.replace("/shop/greeting", "/a"), fails=True)
    assert "permission denied" in shell(as_shop + "etcdctl user list", fails=True)
    assert shell(as_root + "etcdctl put /secret/a 1; etcdctl member list").count(", started") == 3
    assert shell(as_shop + "kvnode ls /") == "/shop/\n"
    for port, ca, own, alert in (
        (2379, "certs/ca.crt", "", "CERTIFICATE_REQUIRED"),
        (2379, "certs/ca.crt", "certs/members/n1/server", "UNSUPPORTED_CERTIFICATE"),
        (2379, "certs/ca.crt", "certs/members/n1/peer", "UNKNOWN_CA"),
        (2380, "certs/peer-ca.crt", "", "CERTIFICATE_REQUIRED"),
        (2380, "certs/peer-ca.crt", "certs/users/root/client", "UNKNOWN_CA"),
    ):
        with pytest.raises(ssl.SSLError, match=alert), connect(0, port, ca, own) as refused:
            refused.recv(1)
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((Net.address(0), 2382))

    shutil.copytree("certs", "old")
    shell(RENEW)
    wait_until(lambda: all(map(has_reloaded, range(3))))
    for variables in as_shop, as_shop.replace("certs/", "old/"):
        assert shell(variables + "etcdctl get /shop/greeting") == "/shop/greeting\nhello\n"

    start_fourth = START.splitlines()[0].replace(Net.address(0), Net.address(3))
    shell(as_root + ADD_MEMBER + COPY.replace("1 2 3", "4") + start_fourth)
    joined = f"started, n4, https://{Net.address(3)}:2380, https://{Net.address(3)}:2379, false"
    wait_until(lambda: is_ready(3) and joined in shell(as_root + "etcdctl member list"))
