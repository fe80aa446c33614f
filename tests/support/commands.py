"""Runs commands of the command line in this process."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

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
