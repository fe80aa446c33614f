"""Reads the output of a Go test, and compares it with expected_failures.toml.

A name has the form SUITE/TEST, followed by /SUBTEST for each level of subtests. The first line of a
test's log is its `Origin`, and the rest is its output.
"""

import re
import tomllib
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

EXPECTED_FAILURES = Path(__file__).with_name("expected_failures.toml")
# With -test.v=test2json, Go starts its own lines with 0x16, which tells them from a server's.
EVENT = re.compile(r"\x16(?:=== RUN|\s*--- (PASS|FAIL|SKIP):) +(\S+)")
ORIGIN = re.compile(r"commit (\S+), after (\d+) unexpected results\n")


class Outcome(StrEnum):
    PASSED = "passed"
    PASSED_WHEN_REPEATED = "passed only when repeated"
    SKIPPED = "skipped"
    UNSTABLE = "unstable"
    FAILED = "failed"


@dataclass(frozen=True)
class Expectation:
    reason: str
    output: str
    unstable: bool = False


@dataclass(frozen=True)
class Verdict:
    outcome: Outcome
    reason: str  # of the first expected failure, or empty
    surprises: list[str]  # each one fails the run


@dataclass(frozen=True)
class Origin:
    """Which code gave a log, and how often the test had an unexpected result on it before."""

    commit: str = "unknown"  # ends with -dirty if files were changed
    failed_attempts: int = 0

    @classmethod
    def of(cls, log: str) -> Origin:
        found = ORIGIN.match(log)
        return cls(found[1], int(found[2])) if found else cls()

    @property
    def line(self) -> str:
        return f"commit {self.commit}, after {self.failed_attempts} unexpected results\n"


def next_origin(commit: str, last_log: str, last_verdict: Verdict) -> Origin:
    """Returns the origin of the log that replaces `last_log`."""
    last = Origin.of(last_log)
    if last.commit != commit:
        return Origin(commit)
    return Origin(commit, last.failed_attempts + bool(last_verdict.surprises))


def common_commit(logs: Iterable[str]) -> str:
    """Returns the commit that gave all these logs. Errors: ValueError if there is no such one."""
    commits = Counter(Origin.of(log).commit for log in logs)
    commit, *others = commits
    if others or commit == Origin.commit or commit.endswith("-dirty"):
        counts = ", ".join(f"{count} of {each}" for each, count in commits.most_common())
        raise ValueError(f"all logs must come from one unchanged commit, but there are {counts}")
    return commit


def expected_failures(server: str) -> dict[str, Expectation]:
    """Returns what the file says about a server, by the name of the test or subtest."""
    return {
        name: Expectation(group["reason"], group["output"], group.get("unstable", False))
        for group in tomllib.loads(EXPECTED_FAILURES.read_text())["failures"]
        if server in group["servers"]
        for name in group["tests"]
    }


def is_within(name: str, parent: str) -> bool:
    return f"{name}/".startswith(f"{parent}/")


def own_outcomes(test: str, output: str) -> dict[str, Outcome]:
    """Returns the outcomes of the test and its subtests, except those that only sum up others.

    Go fails a parent if a subtest fails, and passes it even if all subtests were skipped. So a
    parent is included only if it failed while none of its subtests did. A test that has no result
    has crashed or reached the time limit, and counts as failed.

    The exit status is not used. etcd's suites set it if the test program still has a goroutine at
    its end, which says nothing about the server when only one test has run.
    """
    suite = test.partition("/")[0]
    by_word = {"PASS": Outcome.PASSED, "SKIP": Outcome.SKIPPED}
    words = {f"{suite}/{name}": word for word, name in EVENT.findall(output)}
    reported = {name: by_word.get(word, Outcome.FAILED) for name, word in words.items()}

    def is_own(name: str) -> bool:
        subtests = [found for other, found in reported.items() if other.startswith(f"{name}/")]
        return not subtests or (reported[name] is Outcome.FAILED and Outcome.FAILED not in subtests)

    outcomes = {name: found for name, found in reported.items() if is_own(name)}
    if not words.get(test) or "\npanic: " in output:
        # Its later subtests have not run, so it is not enough to list the one that has failed.
        outcomes[test] = Outcome.FAILED
    return outcomes


def judge(test: str, output: str, expected: Mapping[str, Expectation]) -> Verdict:
    """Returns the outcome of a whole test, which has failed if any of its subtests has."""
    outcomes = own_outcomes(test, output)
    listed = {name: entry for name, entry in expected.items() if is_within(name, test)}
    surprises = list(_surprises(outcomes, listed))
    surprises += [
        f"{name} may have failed for another reason: its output lacks {entry.output!r}"
        for name, entry in listed.items()
        if Outcome.FAILED in outcomes.values() and entry.output not in output
    ]
    reason = next((entry.reason for entry in listed.values() if not entry.unstable), "")
    if listed and not reason and not surprises:
        return Verdict(Outcome.UNSTABLE, "", [])
    by_precedence = Outcome.FAILED, Outcome.PASSED, Outcome.SKIPPED
    outcome = min(outcomes.values(), key=by_precedence.index)
    if outcome is Outcome.PASSED and Origin.of(output).failed_attempts:
        outcome = Outcome.PASSED_WHEN_REPEATED
    return Verdict(outcome, reason, surprises)


def _surprises(outcomes: Mapping[str, Outcome], listed: Mapping[str, Expectation]) -> Iterator[str]:
    for name, found in outcomes.items():
        if found is Outcome.FAILED and not any(is_within(name, parent) for parent in listed):
            yield f"{name} failed, and is not listed"
    for parent, entry in listed.items():
        found_below = {found for name, found in outcomes.items() if is_within(name, parent)}
        if found_below <= {Outcome.SKIPPED}:
            yield f"{parent} is listed, but did not run"
        elif entry.unstable or outcomes.get(parent) is Outcome.FAILED:
            continue
        elif Outcome.FAILED not in found_below:
            yield f"{parent} is listed, but passed"
        elif Outcome.PASSED in found_below:
            yield f"{parent} is listed, but only some of its subtests failed: list those"
