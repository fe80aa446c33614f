"""The state of this member, as Status, the probes and the metrics report it."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from kvnode.base.text.phrases import NO_PROGRESS
from kvnode.base.versions import FORMAT_FIRST


@dataclass(slots=True)  # a frozen one takes five times as long to create
class MemberStatus:
    db_bytes: int
    """The size of the database's file up to the last page that was ever used."""
    db_used_bytes: int
    """The size of the live pages."""
    quota_bytes: int
    leader: int
    """The leader's member id, or 0 if there is no leader."""
    committed_index: int
    applied_index: int
    term: int
    alarms: tuple[tuple[int, int], ...] = ()
    """The active alarms, as (alarm, member id)."""
    warnings: tuple[str, ...] = ()
    """Other problems for the operator, such as corrupt data or a nearly full disk."""
    disk_full: bool = False
    """This member refuses writes, because its own disk is short of space."""
    quorum_full: bool = False
    """This member refuses writes, because too many other members are short of space."""
    learner: bool = False
    quarantine: str = ""
    """Why this member's database is being replaced. Empty if the member is not in quarantine."""
    downgrade: str = ""
    """The version that the cluster is downgraded to, if any."""
    backup_ms: int | None = None
    """The Unix time of the cluster's last backup, if one is known."""
    format: int = FORMAT_FIRST
    """The format in force."""
    quarantined_peers: frozenset[int] = frozenset()
    """Other members whose CORRUPT alarm does not affect this member's health."""
    silences: Mapping[str, float] = field(default_factory=dict)
    """The seconds since each of this node's processes last made progress, by its title."""


def describe_stalls(silences: Mapping[str, float], seconds_max: float) -> str:
    """Return a text that names the processes that have been silent for too long, or ""."""
    stalls = []
    for title, seconds in silences.items():
        if seconds > seconds_max:
            stalls.append(f"the process {title} has made {NO_PROGRESS} for {seconds:.0f} s")
    return "; ".join(stalls)
