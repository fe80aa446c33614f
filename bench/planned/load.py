"""Runs the clients, saves what they see for the checks, and counts what it has cost them.

The clients are those of tests/peers/application and, on kvnode, a native Python client. Each
reports records with its name as `client`. Times are those of `time.monotonic_ns`.

| `kind` | other fields | meaning |
|---|---|---|
| request | op, call, return, error | a request has ended; `error` is missing after a success |
| event | those of the soak's journal | a watch has delivered an event |
| hold | call, return | the client held the lock between these times |
| renewal | call | the client's shortest session has been renewed |
| lost lease, ended watch | error | the client has to open another one |

A request that has a `key` also has the fields of a line in tests/support/checkers/linear.py.
"""

from __future__ import annotations

import json
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from math import inf

from bench.harness.servers import urls_of
from bench.planned import native_load
from bench.planned.members import PASSWORD, USER, Members
from tests.soak.evidence import Evidence, Line
from tests.soak.users import User
from tests.support.checkers.linear import OK, OPEN, blank
from tests.support.servers.cluster import MemberNode
from tests.support.servers.etcd import require
from tests.support.waiting import wait_until

GO_CLIENTS = [f"go-{number}" for number in range(4)]
JOURNAL_CLIENT = GO_CLIENTS[0]
"""Its watch covers all keys."""
LAST_KEY = f"{native_load.PREFIX}last"
LEARNER_ERROR = "not supported for learner"
UNTIMED = "lock", "probe"
"""These requests wait for another holder, or for the start of a member."""


@dataclass
class Costs:
    """What the clients have met during one step. Each counter is by description."""

    requests: int = 0
    failed: Counter[str] = field(default_factory=Counter)
    refused_by_learner: int = 0
    """Requests that were sent to a real learner. They are not in `failed`."""
    lost_leases: Counter[str] = field(default_factory=Counter)
    ended_watches: Counter[str] = field(default_factory=Counter)
    longest_wait_seconds: float = 0
    longest_request: str = ""


class Recorder:
    """Takes the records of all clients. Threads may share it."""

    def __init__(self, evidence: Evidence) -> None:
        self.evidence = evidence
        self.successes: dict[tuple[str, str], int] = {}
        """By client and activity, when the newest success began."""
        self.watched: dict[str, int] = {}
        """By client, the revision of the last event."""
        self.written = 0
        """The revision of the newest acknowledged put."""
        self.learner_until: float = 0
        """When the promotion of the last real learner was acknowledged."""
        self._costs = Costs()
        self._lock = threading.Lock()

    def take_costs(self) -> Costs:
        """Returns the costs since the last call."""
        with self._lock:
            costs, self._costs = self._costs, Costs()
        return costs

    def add(self, record: Line) -> None:
        kind, client = record.pop("kind"), record["client"]
        with self._lock:
            match kind:
                case "request":
                    self._on_request(record)
                case "event":
                    is_journal = client == JOURNAL_CLIENT
                    self.evidence.add("journal" if is_journal else "watched", record)
                    self.watched[client] = record["revision"]
                case "hold":
                    self.evidence.add("holds", record)
                case "renewal":
                    self.successes[client, kind] = record["call"]
                case "lost lease":
                    self._costs.lost_leases[_describe(record)] += 1
                case "ended watch":
                    self._costs.ended_watches[_describe(record)] += 1
                case _:
                    raise ValueError(f"a record of the unknown kind {kind!r}")

    def _on_request(self, record: Line) -> None:
        costs, op, error = self._costs, record["op"], record.get("error")
        costs.requests += 1
        seconds = (record["return"] - record["call"]) / 1e9
        if op not in UNTIMED and seconds > costs.longest_wait_seconds:
            costs.longest_wait_seconds = seconds
            costs.longest_request = f"{op} of {record['client']}"
        if error is None:
            self.successes[record["client"], op] = record["call"]
        elif LEARNER_ERROR in error and record["call"] < self.learner_until:
            costs.refused_by_learner += 1
        else:
            costs.failed[_describe(record)] += 1
            self.evidence.add("failures", record)
        if "key" in record and (error is None or op != "get"):
            line = blank(op, 0, "") | record | {"result": OK if error is None else OPEN}
            self.evidence.add("operations", line)
            if op == "put":
                self.written = max(self.written, line["revision"])

    def expect_learner(self) -> None:
        self.learner_until = inf

    def on_promotion(self) -> None:
        self.learner_until = time.monotonic_ns()


def _describe(record: Line) -> str:
    """Leaves out the client's number, so that equal errors are counted together."""
    who = record["client"].partition("-")[0]
    return f"{' '.join(filter(None, (who, record.get('op'))))}: {record['error']}"


class Load:
    """Starts the clients, and leaves their end to `stack`."""

    def __init__(
        self, evidence: Evidence, stack: ExitStack, members: Members, timeout_seconds: float
    ) -> None:
        self.recorder = Recorder(evidence)
        self.timeout_seconds = timeout_seconds
        self.unneeded_revision = 0
        """No client needs the history before this revision any more."""
        self._has_stopped = threading.Event()
        self._process = stack.enter_context(_start_application(members, timeout_seconds))
        reader = threading.Thread(target=self._read, daemon=True)
        reader.start()
        stack.callback(reader.join)
        stack.callback(self._process.kill)
        self.clients = list(GO_CLIENTS)
        self._activities = [(client, "renewal") for client in GO_CLIENTS]
        self._native_writers: list[User] = []
        if not members.is_etcd:
            self.clients.append(native_load.NAME)
            endpoints = ",".join(node.endpoint for node in members.nodes)
            self._native_writers = native_load.start(
                evidence, stack, endpoints, timeout_seconds, self.recorder.add
            )
        self._activities += [(name, op) for name in self.clients for op in ("put", "get", "lock")]

    def _read(self) -> None:
        with self.recorder.evidence.guard("the Go clients' output"):
            for line in self._process.stdout:
                if not line.endswith("\n"):  # it was killed
                    break
                record = json.loads(line)
                if record["kind"] == "stopped":
                    self._has_stopped.set()
                else:
                    self.recorder.add(record)

    def use(self, nodes: Sequence[MemberNode]) -> None:
        """Gives the Go clients their endpoints. They connect to these at once."""
        print(*urls_of(nodes), file=self._process.stdin, flush=True)

    def settle(self) -> None:
        """Waits until every activity of every client has had a new success.

        The requests and keep-alives that an operation has delayed have then ended too.
        """
        recorder = self.recorder
        since, revision = time.monotonic_ns(), recorder.written
        for activity in self._activities:
            self._wait(
                lambda activity=activity: recorder.successes.get(activity, 0) > since,
                f"a {activity[1]} of {activity[0]}",
            )
        self._wait_watches(recorder.written)
        self.unneeded_revision = revision

    def finish(self, members: Members) -> None:
        """Ends the requests, and waits until the watches have delivered all their events."""
        print(file=self._process.stdin, flush=True)
        for user in self._native_writers:
            user.finish()
        self._wait(self._has_stopped.is_set, "the Go clients have stopped")
        # The newest event may be a delete or a write that failed, so a last put marks the end.
        last: Line = {"op": "put", "key": LAST_KEY, "value": "last", "call": time.monotonic_ns()}
        with members.root_client(members.leader()) as root:
            revision = root.put(LAST_KEY, "last").header.revision
        last |= {"revision": revision, "return": time.monotonic_ns()}
        self.recorder.add(last | {"kind": "request", "client": "root"})
        self._wait_watches(revision)

    def _wait_watches(self, revision: int) -> None:
        for client in self.clients:
            self._wait(
                lambda client=client: self.recorder.watched.get(client, 0) >= revision,
                f"the watch of {client} reaches revision {revision}",
            )

    def _wait(self, condition: Callable[[], bool], what: str) -> None:
        wait_until(lambda: condition() or self._process.poll() is not None, what)
        assert self._process.poll() is None, "the Go clients have failed: their message is above"


def _start_application(members: Members, timeout_seconds: float) -> subprocess.Popen[str]:
    own = members.authority.issue(USER)
    command = [
        require("application"),
        f"-cacert={members.authority.root.cert}",
        f"-cert={own.cert}",
        f"-key={own.key}",
        f"-user={USER}:{PASSWORD}",
        f"-clients={len(GO_CLIENTS)}",
        f"-timeout={timeout_seconds}s",
        *urls_of(members.nodes),
    ]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
