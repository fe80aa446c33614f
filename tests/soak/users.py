"""The users of the soak's cluster, apart from Kubernetes. They record what they see."""

import json
import random
import re
import shutil
import subprocess
import threading
import time
import zlib
from collections.abc import Iterable
from contextlib import ExitStack, suppress

from kvnode.base.errors import PeerError, RequestError
from kvnode.cli.fault import EXIT_APPLIED, EXIT_UNKNOWN
from kvnode.client.client import Client
from tests.soak.evidence import Evidence, Line, Log
from tests.soak.members import Members
from tests.support.checkers.linear import NOT, OK, OPEN, History, NativeCaller, Recorder, blank
from tests.support.clients.commands import KVNODE
from tests.support.files.archives import Row
from tests.support.servers.process import Server

APP, GENERATION = "/app/", "/app/generation"
TEMPLATE = """{{ key("generation") }}
{% for name, value in keys("conf").items() %}{{ name }}={{ value }} {% endfor %}"""
TAG = re.compile(rb"tag-\d+")
"""Each value has a unique tag. A value without this pattern is its own tag."""


class User(threading.Thread):
    """Calls `step` again and again. `successes` counts the steps that return true."""

    pause_seconds = 0.2

    def __init__(self, name: str, evidence: Evidence) -> None:
        super().__init__(name=name, daemon=True)
        self.evidence = evidence
        self.successes = 0
        self.ending = threading.Event()

    def step(self) -> bool:
        raise NotImplementedError

    def run(self) -> None:
        while not self.ending.is_set():
            with self.evidence.guard(self.name):
                if self.step():  # which may count successes of its own
                    self.successes += 1
            self.ending.wait(self.pause_seconds)

    def finish(self) -> None:
        """Returns after the current step."""
        self.ending.set()
        self.join(300)
        assert not self.is_alive(), f"{self.name} hangs"


class Writer(User):
    """Puts, deletes, swaps and reads the keys under r/."""

    pause_seconds = 0.1

    def __init__(
        self,
        evidence: Evidence,
        members: Members,
        protocol: str,
        number: int,
        seed: int,
        gives_up: bool = False,
    ) -> None:
        """One that `gives_up` stays with one member, and waits only briefly. So it leaves failed
        writes there during a fault, while the other writers change the same keys elsewhere."""
        super().__init__(f"{protocol}-{number}", evidence)
        urls, first = members.urls[protocol], number % 3
        login = members.login(protocol, "writer")
        if gives_up:
            self.caller = NativeCaller([urls[first]], first=0, timeout=1, **login)
        else:
            self.caller = NativeCaller(urls, first, timeout=10, **login)
        self.recorder = Recorder(number, self.caller, History(0), seed)

    def step(self) -> bool:
        self.recorder.step()
        if not self.recorder.history.lines:
            return False
        line = self.recorder.history.lines.pop()
        if line["result"] == OPEN:
            line["failed"] = time.monotonic_ns()
        self.evidence.add("operations", line | {"user": self.name.partition("-")[0]})
        return line["result"] == OK and line["op"] != "get"


class Journal(User):
    """Watches all keys. `revision` is the last one seen, and `changed` has that of each key."""

    pause_seconds = 0.0

    def __init__(self, evidence: Evidence, client: Client) -> None:
        super().__init__("journal", evidence)
        self.watch = client.watch("", prefix=True, start_revision=1, timeout=1)
        self.revision = 0
        self.changed: dict[str, int] = {}

    def step(self) -> bool:
        try:
            event = next(self.watch)
        except TimeoutError:
            return False
        except Exception:
            self.ending.set()
            raise
        kv, key = event.kv, event.kv.key.decode()
        tag = TAG.search(kv.value)
        self.evidence.add(
            "journal",
            {
                "revision": kv.mod_revision,
                "key": key,
                "time": time.monotonic_ns(),
                "value": (tag[0] if tag else kv.value[:40]).decode(errors="replace"),
                "version": kv.version,
                "created": kv.create_revision,
                "lease": kv.lease,
                "crc": zlib.crc32(kv.value),
            },
        )
        self.revision = self.changed[key] = kv.mod_revision
        return True


def state_line(source: str, revision: int, rows: Iterable[Row]) -> Line:
    """Describes all keys at a revision, with the fields that the journal has."""
    return {
        "source": source,
        "revision": revision,
        "keys": {
            key.decode(): {
                "revision": changed,
                "version": version,
                "created": created,
                "lease": lease,
                "crc": zlib.crc32(value),
            }
            for key, value, created, changed, version, lease in rows
        },
    }


def configuration(generation: int) -> dict[str, str]:
    """Returns the pipeline's files. Each generation adds, changes, keeps and deletes some."""
    return {"generation": str(generation)} | {
        f"conf/{number:02}": str(generation // (1 + number % 3))
        for number in range(40)
        if (number + generation) % 8
    }


def rendering(generation: int) -> str:
    """Returns what TEMPLATE makes of a generation."""
    return f"{generation}\n" + "".join(
        f"{name.removeprefix('conf/')}={value} "
        for name, value in configuration(generation).items()
        if name != "generation"
    )


class Pipeline(User):
    """Imports one generation after the other. `published` is the last that was acknowledged."""

    pause_seconds = 8.0

    def __init__(self, evidence: Evidence, members: Members) -> None:
        super().__init__("pipeline", evidence)
        self.members, self.log = members, Log(evidence, "import")
        self.generation = self.published = 0

    def step(self) -> bool:
        self.generation += 1
        source = self.evidence.folder / "source"
        shutil.rmtree(source, ignore_errors=True)
        (source / "conf").mkdir(parents=True)
        for name, value in configuration(self.generation).items():
            (source / name).write_text(value)
        protocol = ("grpc", "native")[self.generation % 2]
        line = blank("put", -1, GENERATION) | {
            "user": "import",
            "value": str(self.generation),
            "call": time.monotonic_ns(),
        }
        done = subprocess.run(
            [
                *KVNODE,
                "import",
                source,
                "--format=files",
                f"--prefix={APP}",
                "--prune",
                "--max-deletes=100%",
                "--write-out=json",
                *self.members.login_flags(protocol, "pipeline"),
                f"--endpoints={','.join(self.members.urls[protocol])}",
            ],
            capture_output=True,
            text=True,
            timeout=240,
        )
        for text in done.stderr.splitlines():
            self.log.append(f"{self.generation}, {protocol}, status {done.returncode}: {text}")
        line["result"] = {0: OK, EXIT_UNKNOWN: OPEN, EXIT_APPLIED: OPEN}.get(done.returncode, NOT)
        if line["result"] == OK:
            line |= {"revision": json.loads(done.stdout)["revision"], "return": time.monotonic_ns()}
            self.published = self.generation
        self.evidence.add("operations", line)
        return line["result"] == OK


class Rendered(User):
    """Reads the file that the process `render` keeps current. `text` is its last contents."""

    def __init__(self, evidence: Evidence, members: Members, urls: Iterable[str]) -> None:
        super().__init__("rendered", evidence)
        template, self.file = evidence.folder / "template.j2", evidence.folder / "render" / "file"
        template.write_text(TEMPLATE)
        self.file.parent.mkdir(exist_ok=True)
        self.text = ""
        self.process = Server(
            [
                *KVNODE,
                "render",
                str(template),
                str(self.file),
                f"--prefix={APP}",
                "--follow",
                "--check=test -s {file}",
                "--reload=true",
                f"--endpoints={','.join(urls)}",
                *members.login_flags("native", "render"),
            ],
            lambda line: "has revision" in line,
        )

    def step(self) -> bool:
        before, self.text = self.text, self.file.read_text()
        if self.text != before:
            self.evidence.add("rendered", {"text": self.text})
        return self.text != before


class Defragmenter(User):
    """Defragments a member now and then, whatever else happens to it."""

    pause_seconds = 10.0

    def __init__(self, evidence: Evidence, members: Members, seed: int) -> None:
        super().__init__("defragmenter", evidence)
        self.clients, self.rng = [*members.direct.values()], random.Random(seed)

    def step(self) -> bool:
        with suppress(PeerError, RequestError):
            self.rng.choice(self.clients).defragment()
            return True
        return False


class SnapshotReader(User):
    """Downloads snapshots from the member that is never killed, through all of its gateways.

    The archiver alone uses one connection for minutes, and may never reach some of them.
    """

    pause_seconds = 30.0
    CONNECTIONS = 12  # They stay open together, so the node spreads them over its gateways.

    def __init__(self, evidence: Evidence, members: Members) -> None:
        super().__init__("snapshot reader", evidence)
        self.url = f"https://{members.nodes[0].address}"
        self.root = members.certificate("root")

    def step(self) -> bool:
        with ExitStack() as stack, suppress(PeerError, RequestError):
            for _ in range(self.CONNECTIONS):
                client = stack.enter_context(Client(self.url, 60, credentials=self.root))
                assert [*client.snapshot()]
            return True
        return False
