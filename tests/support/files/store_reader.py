"""Reads what a state folder has flushed. It uses a subprocess: none may open a database twice.

with Reader(root) as reader:    # for a running node, also pass its run folder
    reader.entries(tree)
"""

import subprocess
import sys
from pathlib import Path
from typing import Self

from tests.support.paths import ROOT

CODE = """
import sys
from kvnode.storage.store import open_database
store, generation = open_database(sys.argv[1], run=sys.argv[2] or None)
print(generation, flush=True)
for line in sys.stdin:
    with store.begin_read() as txn:
        print(txn.entries(int(line)), flush=True)
store.close()
"""


class Reader:
    """Opens the database immediately. `generation` is the generation that it reads."""

    def __init__(self, root: Path, run: Path | str = "") -> None:
        self.process = subprocess.Popen(
            [sys.executable, "-c", CODE, str(root), str(run)],
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.generation = int(self._line())

    def _line(self) -> str:
        assert self.process.stdout is not None
        return self.process.stdout.readline()

    def entries(self, tree: int) -> int:
        assert self.process.stdin is not None
        self.process.stdin.write(f"{tree}\n")
        self.process.stdin.flush()
        return int(self._line())

    def close(self) -> None:
        self.process.communicate()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()
