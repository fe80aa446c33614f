"""The build for fuzzing: a copy of the tree with the sanitizers and libFuzzer's coverage counters.

It needs clang, because libFuzzer can't use the coverage that gcc provides.
"""

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support import sanitizers
from tests.support.paths import ROOT

FOLDER = ROOT / "build/fuzz"
# The runtime that comes with atheris lacks the two checks that need the type information of C++.
# clang's check of pointers also rejects NULL + 0, which Cython generates for each call without
# arguments. tests/faults/test_sanitized.py has gcc's version of that check.
CFLAGS = "-O0 -g1 -fsanitize=fuzzer-no-link -fno-sanitize=vptr,function,pointer-overflow"
# By default, each process would hold back 256 MB of freed memory, which looks like a leak.
ASAN_OPTIONS = f"{sanitizers.SETTINGS['ASAN_OPTIONS']}:quarantine_size_mb=16"


@contextmanager
def sanitized_tree() -> Iterator[tuple[Path, dict[str, str]]]:
    """Yields a temporary built copy, and the variables that its processes need.

    The compiled extensions stay in FOLDER, so a later call compiles only what has changed.
    """
    import atheris  # `make fuzz` works without it

    with tempfile.TemporaryDirectory(prefix="kvnode-sanitized-") as folder:
        tree = Path(folder, "tree")
        compilers = {"CC": "clang", "CXX": "clang++", "CFLAGS": CFLAGS}
        sanitizers.build_copy(tree, compilers | {"KVNODE_EXT_CACHE": str(FOLDER / "extensions")})
        variables = {
            "PYTHONPATH": str(tree),
            "LD_PRELOAD": os.path.join(atheris.path(), "asan_with_fuzzer.so"),
            "ASAN_OPTIONS": ASAN_OPTIONS,
        }
        yield tree, sanitizers.SETTINGS | variables
