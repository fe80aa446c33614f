"""Automatic compaction. `state/compactor` decides what is due, and this module proposes it.

It runs in each member's first gateway and compacts only while the member leads. The request goes
through the log like a client's. A restarted gateway starts recording revisions from scratch.
"""

from __future__ import annotations

import asyncio
import logging

from kvnode.base.codes import Code, Kind
from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.server.gateway.member import LocalMember
from kvnode.state.compactor import compactor

log = logging.getLogger("gateway")


async def compact_periodically(mode: str, kept: float, member: LocalMember) -> None:
    """Run until cancelled. `mode` and `kept` come from the --auto-compaction flags."""
    now = asyncio.get_running_loop().time
    codes: asyncio.Queue[int] = asyncio.Queue()

    async def wait_revision() -> int:
        while member.view.reader is None:       # there is no database during a quarantine
            await asyncio.sleep(1.0)
        return member.header().revision

    current = await wait_revision()
    schedule = compactor(mode, kept, now(), current)
    assert schedule is not None
    while True:
        await asyncio.sleep(schedule.due - now())
        current = await wait_revision()
        started = now()
        revision = schedule.wake(started, current, member.cluster.leader() == member.member_id)
        if revision is None:
            continue
        fields = {"revision": revision, "kept": kept}
        log.info(f"starting auto {mode} compaction", extra={"fields": fields})
        body = rpcpb.CompactionRequest(revision=revision).SerializeToString()
        member.requests.propose(Kind.COMPACT, body, lambda code, _: codes.put_nowait(code))
        code = Code(await codes.get())
        succeeded = code in (Code.OK, Code.COMPACTED)
        schedule.done(now(), member.header().revision, succeeded)
        if succeeded:
            took = {"took": f"{now() - started:.6f}s"}
            log.info(f"completed auto {mode} compaction", extra={"fields": fields | took})
        else:
            error = {"error": code.name}
            log.warning(f"failed auto {mode} compaction", extra={"fields": fields | error})
