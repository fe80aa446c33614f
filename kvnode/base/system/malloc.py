"""Makes glibc's malloc return free memory to the system. With another C library, this does nothing.

malloc keeps freed memory for later. So a process that runs for long can stay large after one burst.
"""

import ctypes

_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_M_ARENA_MAX = -8
_libc = ctypes.CDLL(None)
_is_glibc = hasattr(_libc, "malloc_trim")


def limit_spare(spare_bytes: int) -> None:
    """Lets an arena keep at most this much free memory at its end. The most is 64 MiB.

    By default, malloc starts with low limits, and raises them whenever a large buffer is freed.
    """
    if _is_glibc:
        spare_bytes = min(spare_bytes, 64 << 20)
        _libc.mallopt(_M_TRIM_THRESHOLD, spare_bytes)
        _libc.mallopt(_M_MMAP_THRESHOLD, spare_bytes // 2)


def share_one_arena() -> None:
    """Lets all threads allocate from the main arena, also after a fork.

    Call it before any thread starts. By default, each thread gets an arena, which outlives it.
    `trim` can't free the end of those.
    """
    if _is_glibc:
        _libc.mallopt(_M_ARENA_MAX, 1)


def trim() -> None:
    """Returns the free pages of all arenas."""
    if _is_glibc:
        _libc.malloc_trim(0)
