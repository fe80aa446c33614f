"""Deliberate bugs in garbage collection (GC). `bugs` lists and runs them."""

import math

from pytest import MonkeyPatch as Patch

from kvnode.server.applier import gc_job
from kvnode.server.applier.gc_job import LongReadTracker, WatchTracker
from tests.sim.seeds import aim


def gc_does_not_wait_for_watches(patch: Patch) -> None:
    patch.setattr(WatchTracker, "poll", lambda tracker, compact_revision: None)


def gc_ignores_long_reads(patch: Patch) -> None:
    patch.setattr(LongReadTracker, "poll", lambda tracker, compact_revision: None)


def gc_waits_for_a_frozen_gateway_for_ever(patch: Patch) -> None:
    patch.setattr(gc_job, "WATCHING_SECONDS_MAX", math.inf)


def gc_waits_for_a_frozen_read_for_ever(patch: Patch) -> None:
    patch.setattr(gc_job, "READING_SECONDS_MAX", math.inf)


def gc_drops_prev_kv(patch: Patch) -> None:
    """GC keeps the next event of an up-to-date watch, but not the version that it replaces."""
    original = WatchTracker.poll

    def poll(tracker: WatchTracker, compact_revision: int) -> int | None:
        lowest = original(tracker, compact_revision)
        return None if lowest is None else lowest + 1

    patch.setattr(WatchTracker, "poll", poll)


OPTIONS = {
    gc_does_not_wait_for_watches: aim(20, "paused_watch"),
    gc_ignores_long_reads: aim(15, "long_read"),
    gc_waits_for_a_frozen_gateway_for_ever: aim(20, "paused_watch"),
    gc_waits_for_a_frozen_read_for_ever: aim(60, "long_read"),
    gc_drops_prev_kv: aim(20, "paused_watch"),
}
