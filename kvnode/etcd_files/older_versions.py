"""Warns of a migration from an etcd that checks fewer requests for a login than kvnode does."""

import re

_FIRST_PATCH_WITH_CHECKS = {(3, 5): 28, (3, 6): 9}


def login_warning(version: str, *, auth_enabled: bool) -> str:
    """Returns the warning for a source of this version, such as "3.5.21", or else ""."""
    found = re.match(r"(\d+)\.(\d+)\.(\d+)", version)
    if not auth_enabled or not found:
        return ""
    major, minor, patch = map(int, found.groups())
    first_patch = _FIRST_PATCH_WITH_CHECKS.get((major, minor), 0)
    if patch >= first_patch:
        return ""
    return (
        "authentication is on, and kvnode requires a login for requests that etcd served without "
        f"one before {major}.{minor}.{first_patch}, such as keep-alives and the member list. "
        "Check your clients first: Patroni needs at least 3.3.9, 4.0.8 or 4.1.1. "
        "See docs/reference/etcd.md#changes-since-etcd-35-and-36"
    )
