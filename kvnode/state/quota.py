"""Decides when to raise and when to clear the NOSPACE alarm.

server/consensus/alarms watches the store's live bytes, calls this pure function, and proposes the
change, so that the alarm enters the state through the log.

The alarm is cleared only once deletes and compaction have brought the live bytes below
QUOTA_CLEAR_PART of the quota. This keeps it from flapping when the store is near its limit.
"""

from __future__ import annotations

from kvnode.base.limits import QUOTA_CLEAR_PART

ALARM_NOSPACE = 1
ALARM_CORRUPT = 2


def wanted_alarm(used_bytes: int, quota_bytes: int, raised: bool) -> bool | None:
    """Returns True to raise NOSPACE, False to clear it, or None to leave it unchanged.

    `raised` is whether this member's alarm is active. A quota of 0 means no limit.
    """
    if quota_bytes <= 0:
        return False if raised else None
    if not raised and used_bytes >= quota_bytes:
        return True
    if raised and used_bytes < quota_bytes * QUOTA_CLEAR_PART:
        return False
    return None
