"""Makes the state machine execute resent writes again, to show that a check would notice."""

from collections.abc import Callable

from kvnode.net.frames import ENTRY
from kvnode.server.applier.pending_entries import EncodedEntry, PendingEntries
from tests.oracle.envelope import build_batch, parse_batch

NORMAL = 0


def without_repeats(
    entry: EncodedEntry, seen: dict[tuple[int, int], tuple[int, int]]
) -> EncodedEntry:
    """Takes each repeated group out of its session. `seen` has each first attempt's position."""
    index, term, data = entry
    header, batch = bytes(data[: ENTRY.size]), bytes(data[ENTRY.size :])
    if ENTRY.unpack(header)[2] != NORMAL or not batch:
        return entry
    groups = parse_batch(batch)
    for at, group in enumerate(groups):
        if seen.setdefault((group["session"], group["sequence"]), (index, at)) != (index, at):
            group["session"] = 0
    return index, term, memoryview(header + batch[:1] + build_batch(groups)[1:])  # same format


def forget_sessions(patch: Callable[[type, str, object], None]) -> None:
    """Makes the appliers of this process execute repeated groups. `patch` works like `setattr`."""
    keep = PendingEntries.take
    seen: dict[tuple[int, int], tuple[int, int]] = {}

    def take(pending: PendingEntries, *limits: int) -> tuple[list[EncodedEntry], int]:
        batch, size = keep(pending, *limits)
        return [without_repeats(entry, seen) for entry in batch], size

    patch(PendingEntries, "take", take)
