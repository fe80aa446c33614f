"""Runs commands of the command line in this process, or in the background."""

import shlex
import sys
from collections.abc import Callable
from typing import NamedTuple

from tests.support.servers.process import Server

CLUSTER, MEMBER, TERM = 0x6683E5868BA478DC, 0x4B756A1E68BD27FD, 2
"""The headers of a new node with the default name and peer URL."""


class Done(NamedTuple):
    status: int
    out: bytes
    err: str


Run = Callable[..., Done]


def header(revision: int) -> str:
    return (
        f'"header":{{"cluster_id":{CLUSTER},"member_id":{MEMBER},"revision":{revision},'
        f'"raft_term":{TERM}}}'
    )


def ok(done: Done) -> bytes:
    assert (done.status, done.err) == (0, "")
    return done.out


KVNODE = sys.executable, "-c", "from kvnode.cli.main import main; main()"


def in_background(url: str, command: str) -> Server:
    """Returns `kvnode COMMAND` as a process, which counts as started once it prints a line."""
    return Server([*KVNODE, "--endpoints", url, *shlex.split(command)], bool)
