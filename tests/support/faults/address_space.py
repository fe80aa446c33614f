"""Limits the address space of the test's own process."""

import resource
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest


@contextmanager
def address_space_for(more_bytes: int) -> Iterator[None]:
    used_bytes = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
    soft, hard = resource.getrlimit(resource.RLIMIT_AS)
    resource.setrlimit(resource.RLIMIT_AS, (used_bytes + more_bytes, hard))
    try:
        if resource.getrlimit(resource.RLIMIT_AS) == (soft, hard):
            pytest.skip("the limit is ignored, as under qemu-user")
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_AS, (soft, hard))
