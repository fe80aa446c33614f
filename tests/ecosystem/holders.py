"""Runs a program for each client library, which holds two watches and a lease until it is killed.

A program gets the URLs as its last argument, and its credentials in ETCDCTL_* variables. It watches
the keys `a` and `b`, and puts `lease/LIBRARY` with a lease of 60 s. It prints `event KEY VALUE`,
`error KEY WHY` and `error lease WHY`. The libraries for Python and Rust don't resume a watch, so
their programs open a new one after an error. aetcd has no TLS, so it takes a password instead.
"""

from collections import deque
from typing import Any

from kvnode.client.credentials import Credentials
from tests.ecosystem import programs
from tests.ecosystem.suite import need
from tests.support.servers.process import Server

LIBRARIES = "go", "java", "node", "etcd3", "aetcd", "rust"


def _command(library: str) -> list[Any]:
    if library == "go":
        return [programs.go("go", "hold")]
    if library == "java":
        return programs.java("java", "Hold")
    if library == "node":
        return ["node", programs.HERE / "node/hold.mjs", programs.node()]
    if library == "rust":
        return [programs.rust().with_name("hold")]
    return [programs.python(library), "-u", programs.HERE / f"python/{library}_hold.py"]


class Holder(Server):
    """The program of one of LIBRARIES. The test is skipped if it can't be built."""

    def __init__(self, library: str, urls: str, files: Credentials, **env: str) -> None:
        if files.imply_tls:
            env.update(ETCDCTL_CACERT=files.cacert, ETCDCTL_CERT=files.cert, ETCDCTL_KEY=files.key)
        super().__init__([*map(str, need(_command, library)), urls], lambda _: True, env)
        self.name = library
        self.tail = deque()

    def lines(self, prefix: str) -> list[str]:
        """Returns the rest of each line of output that starts with `prefix`."""
        return [line.removeprefix(prefix) for line in list(self.tail) if line.startswith(prefix)]

    def __enter__(self) -> Holder:
        self.begin()
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
