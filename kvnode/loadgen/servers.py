"""Reads the product and version of a target's members, and their metrics during a load.

Nothing here fails a run. What can't be read is reported as unknown, never as zero.
"""

import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import NamedTuple

from prometheus_client.parser import text_string_to_metric_families

from kvnode.base.codes import Code, Kind
from kvnode.base.errors import CallerError, KvnodeError, RequestError
from kvnode.base.text.log_text import log_text
from kvnode.client.client import Client
from kvnode.client.reads.metrics_page import read_metrics
from kvnode.client.results import MemberInfo, UpgradeStatusResult
from kvnode.loadgen.results import ServerFigures
from kvnode.loadgen.target import Target

METRICS_SECONDS = 2.0
_START_JITTER_SECONDS = 1.0
"""A process's start time is derived from the time of the boot, which moves with the clock."""
_ID = "etcd_server_id"
_STARTED = "process_start_time_seconds"
_CPU = "process_cpu_seconds_total"
_ELECTIONS = "etcd_server_leader_changes_seen_total"
_SYNCS = "etcd_disk_wal_fsync_duration_seconds"


def list_members(client: Client) -> list[MemberInfo]:
    """Returns the members by name, or none if the server does not tell."""
    with suppress(KvnodeError):
        return sorted(client.member_list().members, key=_name)
    return []


def describe_cluster(client: Client, members: list[MemberInfo]) -> str:
    """Returns text such as "kvnode 0.6.0, 3 members: a, b, c"."""
    try:
        product = log_text(_product(client).encode())
    except KvnodeError:
        product = "unknown product"
    if not members:
        return f"{product}, unknown members"
    count = "1 member" if len(members) == 1 else f"{len(members)} members"
    return f"{product}, {count}: {', '.join(map(_name, members))}"


def _product(client: Client) -> str:
    """kvnode's status has the version of etcd's API, so this asks for its own first."""
    try:
        members = UpgradeStatusResult.decode(client.call(Kind.UPGRADE_STATUS, b"")).members
    except RequestError as error:
        if error.code != Code.UNKNOWN_KIND:
            raise
        with suppress(RequestError):  # older versions show their status only to root
            return f"etcd {client.status().version}"
        return "etcd"
    versions = {member.version for member in members if member.version}
    return "kvnode " + " and ".join(sorted(versions))


def _name(member: MemberInfo) -> str:
    return log_text(member.name.encode()) or f"{member.id:x}"


class Reading(NamedTuple):
    """A member's counters. The `seconds` of its `totals` are those of this machine's clock."""

    member_id: int
    started: float
    totals: ServerFigures


def parse_reading(page: str, now: float) -> Reading:
    """Errors: ValueError, or KeyError if a metric is missing."""
    values = {}
    labels = {}
    buckets = {}
    for family in text_string_to_metric_families(page):
        for sample in family.samples:
            values[sample.name] = sample.value
            labels[sample.name] = sample.labels
            if sample.name == f"{_SYNCS}_bucket":
                buckets[sample.labels["le"]] = int(sample.value)
    totals = ServerFigures(
        seconds=now,
        cpu_seconds=values[_CPU],
        elections=int(values[_ELECTIONS]),
        sync_seconds=values[f"{_SYNCS}_sum"],
        sync_buckets=buckets,
    )
    return Reading(int(labels[_ID]["server_id"], 16), values[_STARTED], totals)


def maybe_difference(before: Reading, after: Reading) -> ServerFigures | None:
    """Returns None if the member has restarted, which resets its counters."""
    old, new = before.totals, after.totals
    has_fallen = new.cpu_seconds < old.cpu_seconds or new.sync_seconds < old.sync_seconds
    if has_fallen or abs(after.started - before.started) > _START_JITTER_SECONDS:
        return None
    buckets = Counter(new.sync_buckets)
    buckets.subtract(old.sync_buckets)
    return ServerFigures(
        seconds=new.seconds - old.seconds,
        cpu_seconds=new.cpu_seconds - old.cpu_seconds,
        elections=new.elections - old.elections,
        sync_seconds=new.sync_seconds - old.sync_seconds,
        sync_buckets=dict(buckets),
    )


class ServerMetrics:
    """Reads the /metrics of these members. Blocking: for METRICS_SECONDS if one is silent."""

    def __init__(self, target: Target, members: list[MemberInfo]) -> None:
        self._credentials = target.credentials
        names = [*map(_name, members)]
        self._names = {
            member.id: name if names.count(name) == 1 else f"{name} {member.id:x}"
            for member, name in zip(members, names, strict=True)
        }
        # The endpoints come first: from here, an advertised URL may lead to another server.
        urls = [*target.urls, *(url for member in members for url in member.client_urls)]
        self._urls = list(dict.fromkeys(urls))

    def read(self) -> dict[int, Reading]:
        """Returns the counters of each member that responds, by its ID."""
        by_member: dict[int, Reading] = {}
        with ThreadPoolExecutor(len(self._urls)) as pool:
            for reading in filter(None, pool.map(self._maybe_read, self._urls)):
                by_member.setdefault(reading.member_id, reading)
        return by_member

    def since(self, before: dict[int, Reading]) -> tuple[dict[str, ServerFigures], list[str]]:
        """Returns what each member has done since `read`, by name, and notes on the others."""
        after = self.read() if before else {}
        figures = {}
        notes = []
        for member, name in self._names.items():
            if member not in before or member not in after:
                notes.append(f"The /metrics of member {name} could not be read.")
            elif change := maybe_difference(before[member], after[member]):
                figures[name] = change
            else:
                notes.append(f"Member {name} has restarted, so its figures are left out.")
        return figures, notes

    def _maybe_read(self, url: str) -> Reading | None:
        names = _ID, _STARTED, _CPU, _ELECTIONS, _SYNCS
        with suppress(OSError, CallerError, ValueError, KeyError):
            page = read_metrics(url, self._credentials, METRICS_SECONDS, *names)
            return parse_reading(page, time.monotonic())
        return None
