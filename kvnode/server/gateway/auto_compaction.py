"""Automatic compaction. `state/compactor` decides what is due, and this module proposes it.

Besides etcd's modes there is `size`, which compacts only when the old versions of keys take too
much space. The schedule then gives the highest revision that is old enough, and `HistoryMeter`
finds how far the compaction must go to free enough space.

This module runs in each member's first gateway and compacts only while the member leads. The
request goes through the Raft log like a client's. A restarted gateway starts recording revisions
from scratch.
"""

import asyncio
import logging
import sys
import time

from kvnode._core.mvcc.history_size import HistoryScan, is_collecting_garbage
from kvnode._core.mvcc.range_reader import RangeReader
from kvnode.base.codes import Code, Kind
from kvnode.base.limits import QUOTA_CLEAR_PART
from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.server.gateway.member.local_member import LocalMember
from kvnode.state.compactor import compactor
from kvnode.state.history_size import PORTION_BYTES, HistorySize
from kvnode.state.quota import ALARM_NOSPACE

log = logging.getLogger("gateway")

MEASURE_SECONDS = 0.002


class HistoryMeter:
    """Measures the history for the mode `size`. It reads each record once, between requests."""

    def __init__(self, size_max: int, member: LocalMember) -> None:
        self.member = member
        self.scan = HistoryScan()
        self.history = HistorySize(size_max)

    async def wanted_revision(self, highest: int) -> int:
        """Return the revision to compact to, which is at most `highest`, or 0."""
        used, quota = self._used_and_quota()
        if used <= self.history.limit(0, quota):
            return 0  # it would fit even if it were all history
        view = self.member.view
        last_revision = self.member.header().revision
        is_measured = False
        while not is_measured:
            await asyncio.sleep(0)
            if view.reader is None:
                return 0
            reader = view.snapshot()
            self.member.turns.soon()  # the end of a turn releases the snapshot
            is_measured = self._measure(reader, last_revision)
        if is_collecting_garbage(reader):
            return 0  # uncollected garbage would count as live data
        self.history.forget(reader.compact_revision)
        return self.history.wanted_revision(*self._used_and_quota(), highest)

    def _measure(self, reader: RangeReader, last_revision: int) -> bool:
        """Scan for MEASURE_SECONDS. Return whether the scan has passed `last_revision`."""
        deadline = time.monotonic() + MEASURE_SECONDS
        while (size := self.scan.step(reader, PORTION_BYTES)) is not None:
            self.history.add(self.scan.revision, size)
            if time.monotonic() > deadline:
                return self.scan.revision > last_revision
        return True

    def _used_and_quota(self) -> tuple[int, int]:
        """During NOSPACE, the quota counts only up to the level that clears the alarm."""
        status = self.member.status()
        quota = status.quota_bytes if status.quota_bytes > 0 else sys.maxsize
        if any(kind == ALARM_NOSPACE for kind, _ in status.alarms):
            quota = int(quota * QUOTA_CLEAR_PART)
        return status.db_used_bytes, quota


async def compact_periodically(mode: str, kept: float, member: LocalMember) -> None:
    """Run until cancelled. `mode` and `kept` come from the --auto-compaction-* flags."""
    now = asyncio.get_running_loop().time
    codes: asyncio.Queue[int] = asyncio.Queue()

    async def wait_revision() -> int:
        while member.view.reader is None:  # there is no database during a quarantine
            await asyncio.sleep(1.0)
        return member.header().revision

    current = await wait_revision()
    schedule = compactor(mode, kept, now(), current)
    assert schedule is not None
    meter = HistoryMeter(int(kept), member) if mode == "size" else None
    while True:
        await asyncio.sleep(schedule.due - now())
        current = await wait_revision()
        started = now()
        is_leader = member.cluster.leader() == member.member_id
        allowed = schedule.wake(started, current, is_leader)
        if allowed is None:
            continue
        revision = await meter.wanted_revision(allowed) if meter else allowed
        if not revision:
            schedule.done(now(), member.header().revision, good=False)
            continue
        fields = {"revision": revision, "kept": kept}
        log.info(f"starting auto {mode} compaction", extra={"fields": fields})
        body = rpcpb.CompactionRequest(revision=revision).SerializeToString()
        member.requests.propose(Kind.COMPACT, body, lambda code, _: codes.put_nowait(code))
        code = Code(await codes.get())
        succeeded = code in (Code.OK, Code.COMPACTED)
        # If less than `allowed` was compacted, the schedule must offer the rest again.
        schedule.done(now(), member.header().revision, good=succeeded and revision == allowed)
        if succeeded:
            took = {"took": f"{now() - started:.6f}s"}
            log.info(f"completed auto {mode} compaction", extra={"fields": fields | took})
        else:
            error = {"error": code.name}
            log.warning(f"failed auto {mode} compaction", extra={"fields": fields | error})
