"""Checks the evidence of a soak. Each check yields what is wrong.

The journal gives the order of all writes. It is not trusted: it must agree with every response that
a client got, with the members' keys at the end, and with the backup archive.
"""

from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import groupby, islice, pairwise
from operator import itemgetter

from tests.soak import resource_usage
from tests.soak.evidence import Evidence, Line
from tests.soak.kubernetes import EVENT_SECONDS, PREFIXES
from tests.soak.users import APP, GENERATION, configuration, rendering
from tests.support.checkers.events import Event, wrong_events
from tests.support.checkers.linear import OK, OPEN, History

SHOWN_MAX = 5  # of each check
GUARANTEE_SECONDS = 15  # docs/concepts/failed-writes.md
revision_of = itemgetter("revision")


class Checks:
    """The history of one run. An event with the version 0 is a deletion."""

    def __init__(self, evidence: Evidence) -> None:
        self.evidence = evidence
        self.journal = evidence.read("journal")
        self.history = History(0)
        self.history.lines = evidence.read("operations")
        self.by_key: dict[str, list[Line]] = defaultdict(list)
        for event in self.journal:
            self.by_key[event["key"]].append(event)

    def at(self, key: str, revision: int) -> Line | None:
        """Returns the event that gave a key its value at a revision, if it had one."""
        events = self.by_key.get(key, [])
        count = bisect_right(events, revision, key=revision_of)
        return events[count - 1] if count and events[count - 1]["version"] else None

    def under(self, prefix: str, revisions: list[int]) -> Iterator[dict[str, Line]]:
        """Yields the keys under a prefix at each of the ascending revisions, by relative name."""
        events = [event for event in reversed(self.journal) if event["key"].startswith(prefix)]
        keys: dict[str, Line] = {}
        for revision in revisions:
            while events and events[-1]["revision"] <= revision:
                event = events.pop()
                keys[event["key"].removeprefix(prefix)] = event
            keys = {name: event for name, event in keys.items() if event["version"]}
            yield keys

    def order(self) -> Iterator[str]:
        """The journal has each revision, and each change of a key, once and in order."""
        revisions = [Event(revision, "", "") for revision, _ in groupby(self.journal, revision_of)]
        yield from wrong_events(revisions, 2, 2, [])
        for events in self.by_key.values():
            for before, event in pairwise([{"version": 0}, *events]):
                if event["version"] != before["version"] + 1 and (
                    event["version"] or not before["version"]
                ):
                    yield f"{event} follows {before}"

    def writes(self) -> Iterator[str]:
        """An acknowledged write happened once, an unknown one at most once, and nothing else."""
        owned = ("r/", GENERATION, *PREFIXES.values())
        events = {
            (event["key"], event["value"], event["revision"])
            for event in self.journal
            if event["key"].startswith(owned)
        }
        acknowledged = self.history.writes(OK)
        for write in filter(revision_of, acknowledged):
            event = write["key"], write["value"], write["revision"]
            if event not in events:
                yield f"lost: {write}"
            events.discard(event)
        others = Counter(
            (key, value)
            for key, value, _ in events
            if value or not key.startswith(PREFIXES["events"])
        )  # those expire
        without_revision = Counter(
            (write["key"], write["value"]) for write in acknowledged if not write["revision"]
        )
        unknown = Counter((write["key"], write["value"]) for write in self.history.writes(OPEN))
        yield from (f"lost: {write}" for write in without_revision - others)
        yield from (
            f"written twice, or although it failed: {write}"
            for write in others - without_revision - unknown
        )

    def late_writes(self) -> Iterator[str]:
        """A failed write never follows one that began GUARANTEE_SECONDS after the failure."""
        revisions = {(event["key"], event["value"]): event["revision"] for event in self.journal}
        acknowledged = [*filter(revision_of, self.history.writes(OK))]
        for write in self.history.writes(OPEN):
            revision = revisions.get((write["key"], write["value"]))
            if "failed" in write and write["value"] and revision:  # only values are unique
                starts = [other["call"] for other in acknowledged if other["revision"] < revision]
                seconds = (max(starts, default=0) - write["failed"]) / 1e9
                if seconds > GUARANTEE_SECONDS:
                    yield f"{write} ran after a write that began {seconds:.0f} s after its failure"

    def reads(self) -> Iterator[str]:
        """Each response shows the keys as they were at its revision, which is recent enough."""
        yield from (f"stale: {read}" for read in self.history.stale())
        answered = [line for line in self.history.lines if line["result"] == OK]
        for line in answered:
            wrote = line["succeeded"] or line["deleted"]
            event = self.at(line["key"], line["revision"] - bool(wrote))
            found = event and {
                "value": event["value"],
                "version": event["version"],
                "created": event["created"],
                "modified": event["revision"],
            }
            matches = line["expect"] == (event["revision"] if event else 0)
            if (
                (line["shown"] and line["found"] != found)
                or (line["op"] == "cas" and line["succeeded"] != matches)
                or (line["op"] == "delete" and not wrote and event)
            ):
                yield f"{line} met {event}"
        for prefix in PREFIXES.values():
            lists = sorted((line for line in answered if line["key"] == prefix), key=revision_of)
            states = self.under(prefix, [*map(revision_of, lists)])
            for line, keys in zip(lists, states, strict=True):
                if line["listed"] != {name: event["revision"] for name, event in keys.items()}:
                    yield f"wrong list of {prefix} at revision {line['revision']}"

    def expiry(self) -> Iterator[str]:
        """Each of Kubernetes' events expires, and none before its time."""
        for write in self.history.writes(OK):
            if write["key"].startswith(PREFIXES["events"]):
                last = self.by_key.get(write["key"], [None])[-1]
                if last and (last["version"] or last["time"] < write["call"] + EVENT_SECONDS * 1e9):
                    yield f"{write} ended as {last}"

    def watches(self) -> Iterator[str]:
        """From each list on, an informer sees each event once. After its last list it sees all."""
        watched = self.evidence.read("watched")
        for prefix in PREFIXES.values():
            events = [
                (
                    event["revision"],
                    event["key"],
                    {0: "DELETED", 1: "ADDED"}.get(event["version"], "MODIFIED"),
                )
                for event in self.journal
                if event["key"].startswith(prefix)
            ]
            at = 0
            for line in (line for line in watched if line["prefix"] == prefix):
                if line["type"] != "LIST":
                    if events[at : at + 1] == [(line["revision"], line["key"], line["type"])]:
                        at += 1
                        continue
                    yield f"got {line}, expected {events[at : at + 1]}"
                at = bisect_right(events, line["revision"], key=itemgetter(0))
            if at < len(events):
                yield f"never got {events[at]}"

    def pipeline(self) -> Iterator[str]:
        """Each import is one whole revision. The rendered file follows them, up to the last."""
        revisions = sorted(
            {entry["revision"] for entry in self.journal if entry["key"].startswith(APP)}
        )
        texts = []
        for revision, keys in zip(revisions, self.under(APP, revisions), strict=True):
            values = {name: event["value"] for name, event in keys.items()}
            generation = int(values.get("generation", 0))
            if values != configuration(generation):
                yield f"revision {revision} is not a whole import: {values}"
            texts.append(rendering(generation))
        rendered = [line["text"] for line in self.evidence.read("rendered")]
        later = iter(texts)
        yield from (
            f"the file is not a whole, later revision: {text!r}"
            for text in rendered
            if text not in later
        )
        if rendered[-1:] != texts[-1:]:
            yield "the file is not current at the end"

    def states(self) -> Iterator[str]:
        """The members and the restores of the backup archive have exactly the journal's keys."""
        states = self.evidence.read("states")
        if missing := {"n0", "n1", "n2", "archive"} - {state["source"] for state in states}:
            yield f"the keys of {sorted(missing)} were not read"
        for state in states:
            (keys,) = self.under("", [state["revision"]])
            for key in sorted({*keys, *state["keys"]}):
                found = state["keys"].get(key)
                if not (found and found.items() <= keys.get(key, {}).items()):
                    yield (
                        f"{state['source']} at revision {state['revision']} has {key} as "
                        f"{found}, not {keys.get(key)}"
                    )

    def summary(self) -> Iterator[str]:
        faults = self.evidence.read("faults")
        for kind, count in sorted(Counter(fault["kind"] for fault in faults).items()):
            own = [fault for fault in faults if fault["kind"] == kind]
            yield (
                f"{kind}: {count} times, {sum(fault['leader'] for fault in own)} with the leader; "
                f"all had recovered after at most {max(fault['seconds'] for fault in own):.0f} s"
            )
        done, unknown = (
            Counter(write["user"] for write in self.history.writes(result)) for result in (OK, OPEN)
        )
        for user, count in sorted(done.items()):
            yield f"{user}: {count:,} writes acknowledged, {unknown[user]:,} unknown"
        watched = Counter(line["type"] == "LIST" for line in self.evidence.read("watched"))
        yield (
            f"{len(self.history.lines):,} operations, {len(self.journal):,} events in the "
            f"journal, {watched[False]:,} at the informers after {watched[True]} lists, "
            f"{len(self.evidence.read('rendered')):,} rendered files"
        )


def violations(evidence: Evidence) -> list[str]:
    """Prints the figures of a run, and returns what was wrong."""
    checks = Checks(evidence)
    table, rising = resource_usage.judge(evidence.read("levels"))
    print("", *table, "", *checks.summary(), sep="\n")
    return [
        *(line["text"] for line in evidence.read("violations")),
        *rising,
        *(
            f"{check.__name__}: {text}"
            for check in (
                checks.order,
                checks.writes,
                checks.late_writes,
                checks.reads,
                checks.expiry,
                checks.watches,
                checks.pipeline,
                checks.states,
            )
            for text in islice(check(), SHOWN_MAX)
        ),
    ]
