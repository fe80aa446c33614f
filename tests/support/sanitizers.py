"""Builds a copy of the repository with AddressSanitizer and UndefinedBehaviorSanitizer."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

from tests.support.paths import ROOT

SKIPPED = ("build", ".git", ".venv", "bin", ".hypothesis", ".*_cache", "__pycache__")
GENERATED_C = "build/cython"
SETTINGS = {
    "KVNODE_SANITIZE": "1",
    "PYTHONMALLOC": "malloc",
    "ASAN_OPTIONS": "detect_leaks=0:halt_on_error=1:abort_on_error=1",
    "UBSAN_OPTIONS": "halt_on_error=1:print_stacktrace=1",
}


def build_copy(copy: Path, variables: dict[str, str]) -> None:
    """Copies the working tree to the new folder `copy`, and runs setup.py with `variables`."""
    shutil.copytree(ROOT, copy, ignore=shutil.ignore_patterns(*SKIPPED))
    if (ROOT / GENERATED_C).exists():
        shutil.copytree(ROOT / GENERATED_C, copy / GENERATED_C)
    subprocess.run(
        [sys.executable, "tools/build.py"],
        cwd=copy,
        env=os.environ | SETTINGS | variables | {"PYTHONPATH": str(copy)},
        check=True,
    )
