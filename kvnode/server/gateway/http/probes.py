"""The health pages /health, /livez and /readyz, with etcd's texts.

`/health` returns `{"health":"true","reason":""}`, or 503 with the reason `ALARM NOSPACE`,
`ALARM CORRUPT`, `NOSPACE: ...` for a full disk, `RAFT NO LEADER` or `RANGE ERROR:...`.
`?exclude=NOSPACE` ignores that alarm and a full disk. `?serializable=true` checks only this member.

`/livez` and `/readyz` run their checks (`metrics.PROBES`) and return `ok`, or 503 with the list of
results. `?verbose` always lists the results, and `?exclude=CHECK` skips a check. `/livez/CHECK` and
`/readyz/CHECK` run a single check.

`/livez` asks whether the node needs a restart, so it only tries a serializable read. `/readyz` asks
whether clients should come here. It also needs a linearizable read, a voting member, and no CORRUPT
alarm.

A member that is starting or in quarantine can't read, and a restart would only set it back. So
`/livez` and `/health?serializable=true` then skip the read, and check that its processes make
progress. The latter still fails for an alarm, such as a quarantine's CORRUPT. While the member is
starting, every other check that reads fails at once, and says what it waits for.

Invariants:
  1. Linearizable checks use the same read index as a client's Range, so they fail when the member
     can't serve such a read. They work on a learner, too.
  2. A check fails after etcd's request timeout, which is 5 s plus two election timeouts.
  3. Every check that reads also fails once a process has made no progress for HUNG_SECONDS.
  4. Those of `/readyz` fail once a gateway has made none for STALLED_SECONDS. The other gateways
     still answer probes, but the clients of that one get no responses.
"""

from __future__ import annotations

import json
import time
from functools import partial
from urllib.parse import parse_qs

from kvnode._core.shared.metrics import PROBES
from kvnode.base.codes import STATUS, Code
from kvnode.base.limits import HUNG_SECONDS, STALLED_SECONDS
from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.server.gateway.http.exchange import (
    TEXT,
    Exchange,
    HttpResponse,
    PageHandler,
    Steps,
    text_response,
)
from kvnode.server.gateway.http.metrics import ALARMS
from kvnode.server.gateway.http.site import HttpSite
from kvnode.server.gateway.member.status import MemberStatus, describe_stalls

_READS = {
    serializable: rpcpb.RangeRequest(
        key=b"\0", keys_only=True, serializable=serializable
    ).SerializeToString()
    for serializable in (False, True)
}
"""etcd reads the first of all keys instead. But a Range also counts all keys in its range, whatever
its limit, which is slow in a large store."""
_ERRORS: dict[int, str] = {code: text for code, (_, text) in STATUS.items()}
_TIMEOUT = _ERRORS[Code.TIMEOUT]


def probe_pages(site: HttpSite) -> dict[str, PageHandler]:
    pages: dict[str, PageHandler] = {"/health": partial(health, site)}
    checks: dict[str, list[str]] = {}
    for kind, name in PROBES:
        checks.setdefault(kind, []).append(name)
        pages[f"/{kind}"] = partial(run_checks, site, kind, checks[kind], True)
        pages[f"/{kind}/{name}"] = partial(run_checks, site, kind, [name], False)
    return pages


def _query(exchange: Exchange) -> dict[str, list[str]]:
    query = exchange.request.query
    return parse_qs(query.decode("latin-1"), keep_blank_values=True) if query else {}


def own_alarms(status: MemberStatus) -> list[str]:
    """Return the names of the active alarms, except those for another member's quarantine.

    A member in quarantine serves nothing while its corrupt database is replaced. Its CORRUPT alarm
    is visible on all members, but must not take the healthy ones out of a load balancer.
    """
    return [
        ALARMS.get(alarm, "UNKNOWN")
        for alarm, member in status.alarms
        if alarm != rpcpb.CORRUPT or member not in status.quarantined_peers
    ]


def describe_stalled_gateways(status: MemberStatus) -> str:
    """Return the error text for invariant 4, which is empty if all gateways make progress."""
    silences = {
        title: seconds for title, seconds in status.silences.items() if title.startswith("gateway")
    }
    return describe_stalls(silences, STALLED_SECONDS)


class Probe:
    """The checks of one request. Each method starts one, so that their reads share a turn."""

    def __init__(self, site: HttpSite, exchange: Exchange) -> None:
        self.site = site
        self.exchange = exchange
        self.status = site.status(is_brief=True)
        self.hung = self.stalled = ""
        """The error texts for invariants 3 and 4."""
        if describe_stalls(self.status.silences, STALLED_SECONDS):
            self.hung = describe_stalls(self.status.silences, HUNG_SECONDS)
            self.stalled = describe_stalled_gateways(self.status)
        self.errors: dict[str, str] = {}
        """The error text of each check, which is empty on success."""
        self.open_reads = 0

    def read(self, name: str, serializable: bool) -> None:
        # The gateway answers a serializable read alone, so that would succeed while another process
        # hangs.
        if error := self.hung or self.site.why_not_ready():
            self.errors[name] = error
            return
        self.errors[name] = _TIMEOUT  # until the response arrives
        self.open_reads += 1
        self.site.read(_READS[serializable], partial(self._on_read, name))

    def _on_read(self, name: str, code: int, response: bytes) -> None:
        self.errors[name] = _ERRORS[code]
        self.open_reads -= 1
        if not self.open_reads:
            self.exchange.wake()

    def check_liveness(self, name: str) -> None:
        """Check whether the node needs a restart."""
        if self.site.why_not_ready() or self.status.quarantine:
            self.errors[name] = self.hung
        else:
            self.read(name, serializable=True)

    def check(self, kind: str, name: str) -> None:
        """Run one check of the page `kind`."""
        if name == "data_corruption":
            is_corrupt = "CORRUPT" in own_alarms(self.status)
            self.errors[name] = "alarm activated: CORRUPT" if is_corrupt else ""
        elif name == "non_learner":
            self.errors[name] = "not supported for learner" if self.status.learner else ""
        elif kind == "livez":
            self.check_liveness(name)
        elif self.stalled:
            self.errors[name] = self.stalled
        else:
            self.read(name, serializable=name == "serializable_read")

    def wait(self) -> Steps[dict[str, str]]:
        """Return the errors, once all reads have ended or timed out."""
        deadline = time.monotonic() + self.site.config.request_seconds
        while self.open_reads and (seconds_left := deadline - time.monotonic()) > 0:
            yield from self.exchange.wait_at_most(seconds_left)
        return self.errors


def health(site: HttpSite, exchange: Exchange) -> Steps[HttpResponse]:
    query = _query(exchange)
    probe = Probe(site, exchange)
    status = probe.status
    excluded = query.get("exclude", [])
    serializable = query.get("serializable", [""])[0] == "true"
    reason = ""
    if alarms := [name for name in own_alarms(status) if name not in excluded]:
        reason = f"ALARM {alarms[0]}"
    elif (status.disk_full or status.quorum_full) and "NOSPACE" not in excluded:
        # With `quorum_full`, the voters that still have space are too few to commit a write.
        subject = "the disk is" if status.disk_full else "too many disks are"
        reason = f"NOSPACE: {subject} full"
    elif not serializable and not status.leader:
        reason = "RAFT NO LEADER"
    elif serializable:
        probe.check_liveness("range")
    else:
        probe.read("range", serializable=False)
    if error := (yield from probe.wait()).get("range"):
        reason = f"RANGE ERROR:{error}"
    site.count_probe("health", name="", good=not reason)
    if reason:
        return text_response(503, f'{{"health":"false","reason":{json.dumps(reason)}}}')
    return HttpResponse(200, b'{"health":"true","reason":""}', [TEXT])


def run_checks(
    site: HttpSite, kind: str, names: list[str], may_exclude: bool, exchange: Exchange
) -> Steps[HttpResponse]:
    """Serve /livez or /readyz, or the page of a single check, which ignores `?exclude`."""
    query = _query(exchange)
    excluded = query.get("exclude", []) if may_exclude else []
    probe = Probe(site, exchange)
    for name in names:
        if name not in excluded:
            probe.check(kind, name)
    report = ""
    for name, error in (yield from probe.wait()).items():
        site.count_probe(kind, name, good=not error)
        report += f"[-]{name} failed: {error}\n" if error else f"[+]{name} ok\n"
    if "[-]" in report:
        return text_response(503, report)
    return text_response(200, f"{report}ok" if "verbose" in query else "ok")
