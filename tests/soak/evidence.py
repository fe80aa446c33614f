"""Keeps all that a soak sees in files, so that its checks can be repeated without the run.

| file, with .jsonl | each line is |
|---|---|
| operations | a client's request and its outcome, as in support/checkers/linear |
| journal | an event of a watch on all keys |
| watched | an event of a watch on the API server, or the list that it starts from |
| rendered | new contents of the file that `render` writes |
| states | all keys at one revision, from a member or from a restore |
| levels | what a process or a folder uses |
| faults | a fault, and how long the clients took to recover |
| violations | something wrong that was noticed during the run |

The output of each process is in logs/.
"""

import contextlib
import json
import re
import threading
import time
import traceback
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.support.checkers.linear import OK

Line = dict[str, Any]

ALARMING = re.compile(
    r'Traceback|never retrieved|Exception ignored|"level": ?"(critical|fatal|panic)"'
    r'|a process died(?!.*"status": ?-9\b)|a copier died|no client accounts for'
    r"|quarantine|damaged|DAMAGED|differs"  # a member that repairs itself would hide the bug
    r"|\bcorrupt\b(?!-| cluster)|IS CORRUPT"  # but not etcd's flags, or its error for a fence
    r"|^panic:|consistency check failed"
)


class Evidence:
    """The files of one run. Threads may share it."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._start = time.monotonic()
        self._lock = threading.Lock()

    def seconds(self) -> float:
        """Returns the age of the run."""
        return time.monotonic() - self._start

    def add(self, kind: str, line: Line) -> None:
        with self._lock, open(self.folder / f"{kind}.jsonl", "a") as file:
            file.write(json.dumps(line) + "\n")

    def read(self, kind: str) -> list[Line]:
        path = self.folder / f"{kind}.jsonl"
        with self._lock:
            return [*map(json.loads, path.read_text().splitlines())] if path.exists() else []

    def say(self, text: str) -> None:
        print(f"{self.seconds():6.0f} s  {text}", flush=True)

    def violation(self, text: str) -> None:
        """Prints a violation now. The run continues, and fails at its end."""
        self.say(f"VIOLATION: {text}")
        self.add("violations", {"text": f"after {self.seconds():.0f} s: {text}"})

    @contextlib.contextmanager
    def guard(self, what: str) -> Iterator[None]:
        """Turns an exception in the block into a violation."""
        try:
            yield
        except Exception:
            self.violation(f"{what}: {traceback.format_exc(-3)}")


class Forged(Evidence):
    """The evidence of a run, in memory, so that a test can change it."""

    def __init__(self, real: Evidence) -> None:
        self.kinds = {path.stem: real.read(path.stem) for path in real.folder.glob("*.jsonl")}

    def read(self, kind: str) -> list[Line]:
        return self.kinds.get(kind, [])

    def find(self, kind: str, prefix: str = "", **fields: object) -> Line:
        """Returns the last line that has these fields, and a key with this prefix."""
        return next(
            line
            for line in reversed(self.kinds[kind])
            if line.get("key", "").startswith(prefix) and fields.items() <= line.items()
        )

    def drop(self, kind: str, prefix: str = "", **fields: object) -> None:
        self.kinds[kind].remove(self.find(kind, prefix, **fields))

    def repeat(self, kind: str, prefix: str = "", **fields: object) -> None:
        line = self.find(kind, prefix, **fields)
        self.kinds[kind].insert(self.kinds[kind].index(line), line)

    def answer(self, op: str, prefix: str = "r/", **fields: object) -> Line:
        return self.find("operations", prefix, op=op, result=OK, **fields)


class Log(deque[str]):
    """Replaces a server's `tail`. It also saves every line, and reports the alarming ones."""

    def __init__(self, evidence: Evidence, name: str, is_checked: bool = True) -> None:
        super().__init__(maxlen=60)
        self.evidence, self.name, self.is_checked = evidence, name, is_checked
        self.path = evidence.folder / "logs" / f"{name}.log"
        self.path.parent.mkdir(exist_ok=True)

    def append(self, line: str) -> None:
        super().append(line)
        with open(self.path, "a") as file:
            file.write(f"{self.evidence.seconds():.1f} {line}\n")
        if self.is_checked and ALARMING.search(line):
            self.evidence.violation(f"{self.name} logged: {line[:300]}")
