"""Reference implementation of `_core/auth/grants`, which scans the permissions one by one."""


def permits(
    permissions: list[tuple[int, bytes, bytes]], key: bytes, end: bytes, write: bool
) -> bool:
    """Returns whether the permissions (type, key, range_end) cover a key or a whole range."""
    if not end:
        end = key + b"\0"
    at = key
    while True:
        reached = at
        for kind, first, last in permissions:
            if (kind != 2 and kind != int(write)) or first > at:
                continue
            if last == b"\0":
                return True
            reached = max(reached, last or first + b"\0")
        if reached == at:
            return False
        if end != b"\0" and reached >= end:
            return True
        at = reached
