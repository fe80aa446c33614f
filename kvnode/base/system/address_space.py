"""Finds out how much address space a mapping may take.

x86-64 has 128 TiB, but many ARM boards have 512 GiB, and `ulimit -v` can set any size. No call
reports the largest free range, so this module tries to map one. That takes no memory.
"""

import mmap
import resource

from kvnode.base.errors import ConfigError, DiskError
from kvnode.base.limits import MIB

SHARES = 4
"""A mapping reserves at most one such part of the free range, so that later ones still fit."""

_NO_ACCESS = 0
_LEAST_BYTES = SHARES * MIB


class AddressSpaceError(ConfigError, DiskError):
    """A file can't be mapped. It is a DiskError, so that a job handles it like any failure of
    its file. It is a ConfigError too, because trying again can't help, and only a setting can."""

    def __init__(self, what: str, size: int) -> None:
        super().__init__(
            f"{what} needs {size // MIB} MiB of address space, which is not free: raise "
            "`ulimit -v`, or systemd's LimitAS"
        )


def is_limited() -> bool:
    """Returns whether `ulimit -v` is set."""
    limit, _ = resource.getrlimit(resource.RLIMIT_AS)
    return limit != resource.RLIM_INFINITY


def can_map(size: int) -> bool:
    """Returns whether a range of `size` bytes is free."""
    try:
        mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE, prot=_NO_ACCESS).close()
    except OSError:
        return False
    return True


def free_bytes(wanted: int, beside: int = 0) -> int:
    """Returns `wanted`, or less if that doesn't fit into one range with `beside` more bytes.

    Errors: AddressSpaceError if next to nothing fits.
    """
    limit, _ = resource.getrlimit(resource.RLIMIT_AS)
    # Other threads go on allocating, so leave them half of the limit.
    size = wanted if limit == resource.RLIM_INFINITY else min(wanted, limit // 2)
    while not can_map(beside + size):
        if size < 2 * _LEAST_BYTES:
            raise AddressSpaceError("the database", beside + size)
        size //= 2
    return size


def spare_bytes(wanted: int, beside: int = 0) -> int:
    """Like `free_bytes`, for a mapping that must leave room for others. Rounds down to MiB."""
    return free_bytes(SHARES * wanted, beside) // SHARES // MIB * MIB
