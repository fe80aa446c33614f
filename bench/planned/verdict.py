"""Finds wrong answers in a trial's history, and the costs that break kvnode's promise."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import islice, pairwise, zip_longest
from operator import itemgetter

from bench.planned.native_load import PREFIX
from bench.planned.trial import Run
from tests.soak.checks import SHOWN_MAX, Checks
from tests.soak.evidence import Evidence

WAIT_SECONDS_MAX = 1.0
_content = itemgetter("revision", "key", "value")


class _Checks(Checks):
    """Adds to the soak's checks of versions, lost writes and stale reads."""

    def events(self) -> Iterator[str]:
        """Each watch has delivered the journal's events, once and in order."""
        expected = [_content(event) for event in self.journal if event["key"].startswith(PREFIX)]
        by_client = defaultdict(list)
        for event in self.evidence.read("watched"):
            by_client[event["client"]].append(_content(event))
        for client, events in by_client.items():
            for got, wanted in zip_longest(events, expected):
                if got != wanted:
                    yield f"{client} got {got}, expected {wanted}"
                    break

    def locks(self) -> Iterator[str]:
        """The lock never has two holders."""
        for first, second in pairwise(sorted(self.evidence.read("holds"), key=itemgetter("call"))):
            if second["call"] < first["return"]:
                yield f"two holders: {first} and {second}"


def wrong_answers(evidence: Evidence) -> list[str]:
    """Returns what the checks have found. After a violation, the history may be incomplete."""
    checks = _Checks(evidence)
    return [line["text"] for line in evidence.read("violations")] + [
        f"{check.__name__}: {text}"
        for check in (checks.order, checks.writes, checks.reads, checks.events, checks.locks)
        for text in islice(check(), SHOWN_MAX)
    ]


def by_row(runs: Sequence[Run]) -> dict[str, list[Run]]:
    rows = defaultdict(list)
    for run in runs:
        rows[run.row].append(run)
    return rows


def broken_promises(runs: Sequence[Run]) -> Iterator[str]:
    for row, own in by_row(runs).items():
        if failed := sum(run.costs.failed.total() for run in own):
            yield f"{row}: failed requests: {failed}"
        if lost := sum(run.costs.lost_leases.total() for run in own):
            yield f"{row}: lost leases: {lost}"
        if ended := sum(run.costs.ended_watches.total() for run in own):
            yield f"{row}: ended watches: {ended}"
        if (wait := max(run.costs.longest_wait_seconds for run in own)) > WAIT_SECONDS_MAX:
            yield f"{row}: a request waited for {wait:.2f} s"
