"""Runs tests/peers/witness: Go clients that write, watch and hold sessions during a migration."""

import json
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple, Self

from tests.support.servers.etcd import require

PATIENT = "--ttl=600"
"""With this flag, a slow machine costs no session."""


class Report(NamedTuple):
    acknowledged: int
    refused: int
    """The writes that failed with DATA_LOSS."""
    reopened: int
    """The watches that ended with `invalid auth token`, and were opened again."""
    gap_seconds: dict[str, float]
    """The longest time between two acknowledged writes of one client, by how the clients log in:
    with "certificates" or with "passwords"."""
    faults: dict[str, int]
    """How often each kind happened, such as "writes lost". It is empty if all is well."""


class Witness:
    """Use it in `with`. The program has its own time limits. `enter` precedes its command."""

    def __init__(self, *flags: str, enter: Sequence[str | Path] = ()) -> None:
        self._process = subprocess.Popen(
            [*enter, require("witness"), *flags],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def __enter__(self) -> Self:
        self.wait_for_writes()
        return self

    def __exit__(self, *_: object) -> None:
        with self._process:
            self._process.kill()

    def wait_for_writes(self) -> int:
        """Waits until each client has written again. Returns the acknowledged writes so far."""
        print(file=self._process.stdin, flush=True)
        line = self._process.stdout.readline()
        assert line, "the witness has failed: see its standard error"
        return int(line)

    def report(self) -> Report:
        """Ends the clients once they have written again, and checks the store."""
        self.wait_for_writes()
        return Report(**json.loads(self._process.communicate()[0]))
