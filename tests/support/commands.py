"""Runs commands of the command line in this process."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from tests.support.native_server import CLUSTER, MEMBER


class Done(NamedTuple):
    status: int
    out: bytes
    err: str


Run = Callable[..., Done]


def header(revision: int) -> str:
    return (
        f'"header":{{"cluster_id":{CLUSTER},"member_id":{MEMBER},"revision":{revision},'
        f'"raft_term":2}}'
    )


def ok(done: Done) -> bytes:
    assert (done.status, done.err) == (0, "")
    return done.out
