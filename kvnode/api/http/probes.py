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

import asyncio
import json
from functools import partial
from urllib.parse import parse_qs

from kvnode._core.shared.metrics import PROBES
from kvnode.api.http.asgi import TEXT, HttpResponse, PageHandler, Scope, text_response
from kvnode.api.http.site import Site
from kvnode.api.metrics import ALARMS
from kvnode.api.node import MemberStatus, describe_stalls
from kvnode.base.codes import STATUS, Code
from kvnode.base.limits import HUNG_SECONDS, STALLED_SECONDS
from kvnode.proto import rpc_pb2 as rpcpb


def probe_pages(site: Site) -> dict[str, PageHandler]:
    pages: dict[str, PageHandler] = {"/health": partial(health, site)}
    for kind, name in PROBES:
        pages[f"/{kind}"] = pages[f"/{kind}/{name}"] = partial(run_checks, site)
    return pages


def _query(scope: Scope) -> dict[str, list[str]]:
    return parse_qs(scope["query_string"].decode("latin-1"), keep_blank_values=True)


def own_alarms(status: MemberStatus) -> list[str]:
    """Return the names of the active alarms, except those for another member's quarantine.

    A member in *quarantine* serves nothing while its corrupt database is replaced. Its CORRUPT
    alarm is visible on all members, but must not take the healthy ones out of a load balancer.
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


def describe_hung_processes(status: MemberStatus) -> str:
    """Return the error text for invariant 3, which is empty if all processes make progress."""
    return describe_stalls(status.silences, HUNG_SECONDS)


async def try_read(site: Site, serializable: bool) -> str:
    """Read one key and return the error text, which is empty on success.

    etcd reads the first of all keys instead. But a Range also counts all keys in its range,
    whatever its limit, which is slow in a large store.
    """
    # The gateway answers a serializable read alone, so that would succeed while another process
    # hangs.
    if error := describe_hung_processes(site.status()) or site.why_not_ready():
        return error
    request = rpcpb.RangeRequest(key=b"\0", keys_only=True, serializable=serializable)
    outcome: asyncio.Future[int] = asyncio.Future()
    site.read(request.SerializeToString(), lambda code, _: outcome.set_result(code))
    # `wait_for` would cancel the future, and a late response would then fail to set its result.
    await asyncio.wait([outcome], timeout=site.config.request_seconds)
    code = Code(outcome.result()) if outcome.done() else Code.TIMEOUT
    _, text = STATUS[code]
    return text


async def check_liveness(site: Site) -> str:
    """Return why the node needs a restart, or "" if it does not."""
    status = site.status()
    if site.why_not_ready() or status.quarantine:
        return describe_hung_processes(status)
    return await try_read(site, serializable=True)


async def run_check(site: Site, kind: str, name: str) -> str:
    """Run one check of the page `kind`, and return the error text, which is empty on success."""
    if name == "data_corruption":
        return "alarm activated: CORRUPT" if "CORRUPT" in own_alarms(site.status()) else ""
    if name == "non_learner":
        return "not supported for learner" if site.status().learner else ""
    if kind == "livez":
        return await check_liveness(site)
    if stalled := describe_stalled_gateways(site.status()):
        return stalled
    return await try_read(site, serializable=name == "serializable_read")


async def health(site: Site, scope: Scope) -> HttpResponse:
    query = _query(scope)
    status = site.status()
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
    elif error := await (check_liveness(site) if serializable else try_read(site, serializable)):
        reason = f"RANGE ERROR:{error}"
    site.count_probe("health", name="", good=not reason)
    if reason:
        return text_response(503, f'{{"health":"false","reason":{json.dumps(reason)}}}')
    return HttpResponse(200, b'{"health":"true","reason":""}', [TEXT])


async def run_checks(site: Site, scope: Scope) -> HttpResponse:
    """Serve /livez, /readyz, or the page of a single check, which ignores `?exclude`."""
    query = _query(scope)
    kind, *single = scope["path"][1:].split("/")
    names = [name for page, name in PROBES if page == kind and name not in query.get("exclude", [])]
    report = ""
    for name in single or names:
        error = await run_check(site, kind, name)
        site.count_probe(kind, name, good=not error)
        report += f"[-]{name} failed: {error}\n" if error else f"[+]{name} ok\n"
    if "[-]" in report:
        return text_response(503, report)
    return text_response(200, f"{report}ok" if "verbose" in query else "ok")
