"""The programs that kvnode starts get the user's LC_CTYPE, and never the one that Python sets."""

import os
import shlex
import subprocess
import sys

import pytest

from kvnode import Client
from tests.support.clients.commands import KVNODE
from tests.support.waiting import SECONDS_MAX, wait_until

pytestmark = pytest.mark.full

REGISTER = """
import sys, time, kvnode
with kvnode.Client(sys.argv[1]) as client, client.register("s", "a:1", check=sys.argv[2]):
    time.sleep(600)
"""
COMMANDS = {
    "lock": "lock locale -- ./program",
    "watch": "watch /locale/a --rev=1 -- ./program",
    "exec": "exec --prefix=/locale/ -- ./program",
    "render": "render a.j2 a.txt --prefix=/locale/ --reload=./program",
    "register": "register s a:1 --check=./program",
    "ui": "ui --port=0",
}


def words_of(starter, endpoint):
    if starter == "library":
        return sys.executable, "-c", REGISTER, endpoint, "./program"
    return *KVNODE, f"--endpoints={endpoint}", *shlex.split(COMMANDS[starter])


@pytest.mark.parametrize(
    ("starter", "given"),
    [
        *((starter, None) for starter in ("lock", "watch", "library")),
        *(("lock", given) for given in ("C", "C.UTF-8")),
        *(
            pytest.param(starter, None, marks=pytest.mark.slow(seconds=5))
            for starter in ("exec", "render", "register", "ui")
        ),
    ],
)
def test_under_cron(node, tmp_path, starter, given):
    with Client(node.endpoint, SECONDS_MAX) as client:
        client.put("/locale/a", "1")
    (tmp_path / "a.j2").write_text("a")
    program = tmp_path / "program"
    program.write_text('#!/bin/sh\necho "${LC_CTYPE-None}" > new; mv new seen\n')
    program.chmod(0o755)
    variables = {
        name: value for name, value in os.environ.items() if not name.startswith(("LC_", "LANG"))
    }
    variables |= {"BROWSER": str(program)} | ({"LC_CTYPE": given} if given else {})
    with subprocess.Popen(words_of(starter, node.endpoint), env=variables, cwd=tmp_path) as process:
        try:
            wait_until((tmp_path / "seen").exists)
        finally:
            process.terminate()
    assert (tmp_path / "seen").read_text() == f"{given}\n"
