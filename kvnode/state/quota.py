"""Decides when to raise and clear the NOSPACE alarm, and what may be stored until it is raised.

server/consensus/safeguards/alarms watches the store's live bytes and proposes the
change, so that the alarm enters the state through the Raft log.

The alarm is cleared only once deletes and compaction have brought the live bytes below
QUOTA_CLEAR_PART of the quota. This keeps it from flapping when the store is near its limit.
"""

from typing import NamedTuple

from kvnode._core.mvcc.meta_values import alarm_rows
from kvnode.base.limits import QUOTA_CLEAR_PART

ALARM_NOSPACE = 1
ALARM_CORRUPT = 2


class Alarm(NamedTuple):
    """An active alarm, as the database stores it."""

    member: int
    kind: int
    automatic: int
    """Whether the nodes raised it, and so will clear it. Any other stays until it is disarmed."""


def decode_alarms(stored: bytes | None) -> list[Alarm]:
    """Decodes the value of "alarms" in TREE_META."""
    return [Alarm(*row) for row in alarm_rows(stored or b"")]


def reaches_quota(used_bytes: int, quota_bytes: int) -> bool:
    """Returns whether NOSPACE has to be raised. A quota of 0 means no limit."""
    return 0 < quota_bytes <= used_bytes


def is_well_below_quota(used_bytes: int, quota_bytes: int) -> bool:
    """Returns whether NOSPACE may be cleared. A quota of 0 means no limit."""
    return quota_bytes <= 0 or used_bytes < quota_bytes * QUOTA_CLEAR_PART


def stored_max(stored_bytes: int, used_bytes: int, quota_bytes: int, request_bytes: int) -> int:
    """Returns how far the state's count of logical bytes, `stored_bytes`, may rise; 0 is no limit.

    Gateways write the result into the log, so that the quota holds inside an entry and before the
    alarm arrives. It leaves room for two requests above the quota, so that the alarm is raised.
    The leader raises a lower result to its own, because a member that lags has an outdated one.

    `used_bytes` measures this member's pages, and differs between members. `stored_bytes` is the
    same on all, so they all refuse the same write. For example, with 10 MiB left in the quota and
    requests of up to 1.5 MiB, it may rise by 13 MiB.
    """
    if quota_bytes <= 0:
        return 0
    return stored_bytes + max(quota_bytes + 2 * request_bytes - used_bytes, 1)
