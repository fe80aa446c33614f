"""The activities of the native Python client. They report the records that load.py describes."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

from bench.planned.members import PASSWORD, USER
from kvnode import Client
from kvnode.base.codes import Kind
from kvnode.base.errors import KvnodeError
from kvnode.client.results import decode
from tests.soak.evidence import Evidence, Line
from tests.soak.users import User
from tests.support.checkers.linear import OK, OPEN, History, NativeCaller, Recorder

NAME = "native"
PREFIX = "r/"
SESSION_SECONDS = 2, 5
LOCK_TTL_SECONDS = 30  # long, so that a lost lease doesn't count as failed requests too
HOLD_SECONDS = 0.01
Report = Callable[[Line], None]


@contextmanager
def reported(
    report: Report, client: str, op: str, errors: type[Exception] = KvnodeError
) -> Iterator[None]:
    """Reports the block as a request. One of `errors` ends the block, and is not raised."""
    record = {"kind": "request", "client": client, "op": op, "call": time.monotonic_ns()}
    try:
        yield
    except errors as error:
        record["error"] = error.details() if hasattr(error, "details") else str(error)
    report(record | {"return": time.monotonic_ns()})


class _Caller(NativeCaller):
    """Keeps the text of a failure. The recorder calls each failed write open."""

    error: str | None = None

    def ask(self, kind: Kind, body: bytes, writes: bool) -> tuple[str, Any]:
        self.error = None
        try:
            return OK, decode(kind, self.client.call(kind, body))
        except KvnodeError as error:
            self.error = str(error)
            return OPEN, None


class _Activity(User):
    def __init__(self, evidence: Evidence, client: Client, report: Report) -> None:
        super().__init__(f"{NAME} {type(self).__name__}", evidence)
        self.client, self.report = client, report

    def tell(self, kind: str, **fields: object) -> None:
        self.report({**fields, "kind": kind, "client": NAME})


class Writer(_Activity):
    """Puts, deletes, swaps and reads keys, as the soak's writers do."""

    pause_seconds = 0.03

    def __init__(self, evidence: Evidence, caller: _Caller, report: Report) -> None:
        super().__init__(evidence, caller.client, report)
        self.caller, self.recorder = caller, Recorder(0, caller, History(0), seed=0)

    def step(self) -> bool:
        call = time.monotonic_ns()
        self.recorder.step()
        lines = self.recorder.history.lines
        line = lines.pop() if lines else {"op": "get", "call": call}  # a failed read has no line
        if self.caller.error is not None:
            line |= {"error": self.caller.error, "return": time.monotonic_ns()}
        self.tell("request", **line)
        return True


class LockHolder(_Activity):
    """Competes with the Go clients for their lock."""

    def step(self) -> bool:
        with reported(self.report, NAME, "lock"), self.client.lock("lock", ttl=LOCK_TTL_SECONDS):
            acquired = time.monotonic_ns()
            time.sleep(HOLD_SECONDS)
            self.tell("hold", **{"call": acquired, "return": time.monotonic_ns()})
        return True


class Session(_Activity):
    """Holds a lease, and replaces it as soon as the client says that it may have expired."""

    pause_seconds = 0.05

    def __init__(self, evidence: Evidence, client: Client, report: Report, ttl: int) -> None:
        super().__init__(evidence, client, report)
        self.ttl = ttl
        self.lost: threading.Event | None = None  # None without a lease

    def step(self) -> bool:
        if self.lost is None:
            lost = threading.Event()
            with reported(self.report, NAME, "grant"):
                self.client.lease(self.ttl, on_lost=lambda _: lost.set())
                self.lost = lost
        elif self.lost.is_set():
            self.tell("lost lease", error=f"a session of {self.ttl} s")
            self.lost = None
        return True


class Watcher(_Activity):
    """Watches the writers' keys, and opens another watch if that one ends."""

    pause_seconds = 0.0
    revision = 0

    def step(self) -> bool:
        start = self.revision + 1
        try:
            with self.client.watch(PREFIX, prefix=True, start_revision=start, timeout=0.2) as watch:
                while not self.ending.is_set():
                    with suppress(TimeoutError):
                        kv = next(watch).kv
                        self.revision = kv.mod_revision
                        key, value = kv.key.decode(), kv.value.decode()
                        self.tell("event", revision=self.revision, key=key, value=value)
        except KvnodeError as error:
            self.tell("ended watch", error=str(error))
            self.ending.wait(User.pause_seconds)
        return True


def start(
    evidence: Evidence, stack: ExitStack, endpoints: str, timeout_seconds: float, report: Report
) -> list[User]:
    """Starts all activities, and leaves their end to `stack`. Returns those that write keys."""
    caller = _Caller(endpoints.split(","), 0, timeout_seconds, user=USER, password=PASSWORD)
    client = stack.enter_context(caller.client)
    writers: list[User] = [Writer(evidence, caller, report), LockHolder(evidence, client, report)]
    sessions = [Session(evidence, client, report, ttl) for ttl in SESSION_SECONDS]
    for user in (*writers, *sessions, Watcher(evidence, client, report)):
        user.start()
        stack.callback(user.join, timeout_seconds)
        stack.callback(user.ending.set)
    return writers
