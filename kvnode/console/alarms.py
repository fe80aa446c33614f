"""Turns the errors in the members' Status responses into the alarms that every page shows.

The Alarm request would need a quorum, and would miss a full disk.
"""

import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from kvnode.base.codes import STATUS, Code
from kvnode.base.fence import is_fence
from kvnode.base.text import phrases
from kvnode.console.access import Json


class _Explanation(NamedTuple):
    """The page shows text between backticks as code."""

    title: str
    meaning: str
    remedy: str


_FREE_SPACE = (  # a compaction keeps the deletions of its own revision
    "To free space, delete keys, and run `kvnode compaction REVISION` with a revision after the "
    "deletion. If there is none yet, delete one more key. Changes up to that revision then can't "
    "be undone."
)
_QUOTA_FULL = _Explanation(
    "The quota is full (NOSPACE)",
    "Puts and new leases are refused. Reads and deletes still work.",
    f"Raise `--quota-backend-bytes`, or find what fills the store with `kvnode du`. {_FREE_SPACE} "
    "If the alarm stays, as it does on etcd, run `kvnode defrag --cluster` and "
    "`kvnode alarm disarm`.",
)
_CORRUPT = _Explanation(
    "Data is corrupt (CORRUPT)",
    "A member's data is corrupt or differs from the others', so requests can be refused.",
    "A member of kvnode repairs itself if a majority is intact. If the alarm stays, stop the "
    "members, check each with `kvnode verify DIR`, and rebuild the cluster from an intact one or "
    "from a backup. Only then run `kvnode alarm disarm`.",
)
_FENCE = _Explanation(
    "The store is fenced for a migration (CORRUPT)",
    "No data is corrupt. Writes are refused, so that etcd and kvnode never both take writes.",
    "Don't disarm this alarm. During a migration to kvnode, "
    "`kvnode migrate --status --data-dir DIR` says what to do. During a rollback to etcd, run "
    "`kvnode migrate --unfence` once every kvnode has stopped.",
)
_DISK_FULL = _Explanation(
    "A disk is almost full",
    "Puts are refused there, and everywhere if the disks of a majority are full.",
    f"Enlarge the disk, but never delete files in the data directory. {_FREE_SPACE} Writes resume "
    "by themselves.",
)
_CORRUPTION_FOUND = _Explanation(
    "Corrupt data was found",
    "Stored data has failed a check since the member started.",
    "Read the member's log, and check its disk and memory. Replace it if this happens again.",
)
_PROCESS_HANGS = _Explanation(
    "A process hangs",
    "A process of the member makes no progress, so its requests may time out.",
    "Check the member's disk. Its log shows where the process hangs. If this lasts, restart it.",
)
_EXPLANATIONS = {
    "alarm:NOSPACE": _QUOTA_FULL,
    "alarm:CORRUPT": _CORRUPT,
    phrases.IN_QUARANTINE: _CORRUPT,
    phrases.ALMOST_FULL: _DISK_FULL,
    phrases.CORRUPTION_WARNING: _CORRUPTION_FOUND,
    phrases.NO_PROGRESS: _PROCESS_HANGS,
}
"""The first text that an error contains chooses its explanation."""
_NO_LEADER = STATUS[Code.NO_LEADER][1]  # the page has its own banner for a lost quorum
_ALARM = re.compile(r"(?:memberID:\s*(?P<member>\d+)\s+)?alarm:\s*(?P<kind>\w+)\s*")
_NO_MEMBER = 0


def explain_alarms(errors: Mapping[int, Sequence[str]], names: Mapping[int, str]) -> list[Json]:
    """Returns each alarm once, as its title, meaning and remedy, and the names of its members.

    errors, names: by member ID.
    """
    affected: defaultdict[_Explanation, set[int]] = defaultdict(set)
    for reporter, texts in errors.items():
        for text in texts:
            if text != _NO_LEADER:
                explanation, member = _explain(text, reporter)
                affected[explanation].add(member)
    return [
        explanation._asdict() | {"members": sorted(names[id] for id in members if id in names)}
        for explanation, members in sorted(affected.items())
    ]


def _explain(text: str, reporter: int) -> tuple[_Explanation, int]:
    """Also returns the member that the error is about, which need not be the one to report it."""
    member = _NO_MEMBER if text.startswith(phrases.TOO_MANY_DISKS) else reporter
    if alarm := _ALARM.fullmatch(text):
        member = int(alarm["member"] or _NO_MEMBER)
        if alarm["kind"] == "CORRUPT" and is_fence(member):
            return _FENCE, _NO_MEMBER
        text = f"alarm:{alarm['kind']}"
    for part, explanation in _EXPLANATIONS.items():
        if part in text:
            return explanation, member
    return _Explanation("A problem was reported", text, "Read the members' logs."), member
