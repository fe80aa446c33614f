"""Counts the instructions of a list's first page in a large store, without a server.

    python -m bench.first_page --against HEAD~3 100000 10000000

A page reports the number of all keys in its range, so its cost depends on the blocks of the index
(docs/internals/storage.md#key-counts). Each build therefore loads its own store, in random order.
This needs valgrind, and about 5 GB of disk for 10 million keys.
"""

from __future__ import annotations

import argparse
import random
import subprocess
from contextlib import closing
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from bench.harness import other_build
from bench.harness.rows import ROOT
from bench.instructions.counts import HEAD
from kvnode._core.state.machine import Machine
from kvnode.base.codes import Code
from kvnode.base.limits import GIB
from kvnode.proto.rpc_pb2 import RangeRequest
from kvnode.storage.flusher import FlushPolicy
from kvnode.storage.store import open_for_write
from tests.oracle.requests import Put, PutBatch
from tests.support.in_memory.state_machine import run

PAGE_KEYS = 500
BATCH_KEYS = 1000
FLUSH_KEYS = 500_000
VALUE = bytes(256)
NAMESPACES = [b"/registry/pods/ns-%03d/" % number for number in range(100)]
PREFIXES = {"all keys": [b"/registry/pods/"], "a hundredth of the keys": NAMESPACES}
CALLGRIND = "valgrind", "-q", "--tool=callgrind", "--toggle-collect=__pyx_pw_*serve_all"

# The other build may lack this file.
LOAD = "import runpy, sys; runpy.run_path(sys.argv[1])['load'](sys.argv[2], int(sys.argv[3]))"
# This imports little, because each module is slow under valgrind.
READ = """
import sys
from kvnode._core.mvcc.range_reader import RangeReader
from kvnode.base.codes import Code, Kind
from kvnode.storage.store import open_for_write

database = open_for_write(sys.argv[1])
bodies = list(map(bytes.fromhex, sys.argv[2:]))
reader = RangeReader(database.store)
reader.refresh()
assert reader.serve(Kind.RANGE, bodies[0])[0] == Code.OK  # a warm-up, which is not counted
reader.serve_all(Kind.RANGE, bodies)
reader.close()
database.close()
"""


def load(folder: str, keys: int) -> None:
    rng = random.Random(1)
    with closing(open_for_write(folder, policy=FlushPolicy(memory_bytes=GIB))) as database:
        machine = Machine(database.store, 1, 1)
        for loaded in range(0, keys, BATCH_KEYS):
            if loaded % FLUSH_KEYS == 0:
                database.flusher.flush_now()
            puts = tuple(
                Put(b"%sweb-%016x" % (namespace, rng.getrandbits(64)), VALUE)
                for namespace in rng.choices(NAMESPACES, k=min(BATCH_KEYS, keys - loaded))
            )
            code, _ = run(machine, PutBatch(puts))
            assert code == Code.OK
        database.flusher.flush_now()


def _first_page(prefix: bytes) -> str:
    request = RangeRequest(key=prefix, range_end=prefix + b"\xff", limit=PAGE_KEYS)
    return request.SerializeToString().hex()


def instructions(build: Path, keys: int) -> list[float]:
    """Returns the mean instructions of a page, for each entry of PREFIXES."""
    python = other_build.python_of(build)
    call = partial(subprocess.check_call, cwd=build)  # so that Python imports that build's modules
    means = []
    with TemporaryDirectory(dir=ROOT / "build") as folder:
        call([python, "-c", LOAD, __file__, folder, str(keys)])
        profile = Path(folder, "profile")
        callgrind = *CALLGRIND, f"--callgrind-out-file={profile}"
        for prefixes in PREFIXES.values():
            call([*callgrind, python, "-c", READ, folder, *map(_first_page, prefixes)])
            means.append(int(profile.read_text().rpartition("totals:")[2]) / len(prefixes))
    return means


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("keys", type=int, nargs="+", help="the size of each store")
    parser.add_argument("--against", default="HEAD", metavar="COMMIT|FOLDER")
    args = parser.parse_args()
    builds = other_build.checkout(args.against), ROOT
    print(HEAD)
    for keys in args.keys:
        counts = [instructions(build, keys) for build in builds]
        for name, before, after in zip(PREFIXES, *counts, strict=True):
            print(f"| {name}, of {keys:,} | {before:,.0f} | {after:,.0f} | {after / before:.3f} |")


if __name__ == "__main__":
    main()
