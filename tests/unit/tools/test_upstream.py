"""How `make test-upstream` judges a Go test's output, and that its list of failures is sound."""

from __future__ import annotations

import tomllib

import pytest

from tests.support.paths import ROOT
from tests.upstream.report import table
from tests.upstream.results import (
    EXPECTED_FAILURES,
    Expectation,
    Outcome,
    Verdict,
    judge,
)

PASSED, SKIPPED, UNSTABLE, FAILED = Outcome
KNOWN, FLAKY = Expectation("a reason", "printed"), Expectation("a race", "printed", unstable=True)


def output(results: str) -> str:
    """`T=FAIL T/a=PASS T/b=` stands for a test whose subtest b never ends."""
    pairs = [word.split("=") for word in results.split()]
    lines = [f"\x16=== RUN   {name}" for name, _ in pairs]
    lines += ["--- PASS: T (a server printed this)"]
    lines += [f"text\x16--- {result}: {name} (0.1s)" for name, result in pairs[::-1] if result]
    return "\n".join(lines)


@pytest.mark.parametrize(
    ("results", "listed", "outcome", "surprise"),
    [
        ("T=PASS T/a=PASS T/b=SKIP", {}, PASSED, ""),
        ("T=SKIP", {}, SKIPPED, ""),
        ("T=PASS T/a=PASS T/a/x=SKIP T/b=SKIP", {}, SKIPPED, ""),
        ("T=FAIL", {}, FAILED, "s/T failed, and is not listed"),
        ("T=FAIL", {"s/T": KNOWN}, FAILED, ""),
        ("T=FAIL", {"s/T2": KNOWN}, FAILED, "s/T failed"),
        ("T=PASS", {"s/T": KNOWN}, PASSED, "s/T is listed, but passed"),
        ("T=SKIP", {"s/T": KNOWN}, SKIPPED, "s/T is listed, but did not run"),
        ("T=PASS", {"s/T/gone": KNOWN}, PASSED, "s/T/gone is listed, but did not run"),
        ("T=FAIL T/a=FAIL T/ab=PASS", {"s/T/a": KNOWN}, FAILED, ""),
        ("T=FAIL T/a=FAIL T/ab=FAIL", {"s/T/a": KNOWN}, FAILED, "s/T/ab failed"),
        ("T=FAIL T/a=FAIL T/b=FAIL T/c=SKIP", {"s/T": KNOWN}, FAILED, ""),
        ("T=FAIL T/a=FAIL T/b=PASS", {"s/T": KNOWN}, FAILED, "only some of its subtests"),
        ("T=FAIL T/a=PASS", {"s/T": KNOWN}, FAILED, ""),
        ("T= T/a=PASS T/b=", {"s/T/b": KNOWN}, FAILED, "s/T failed"),
        ("T= T/a=", {"s/T": KNOWN}, FAILED, ""),
        ("T=FAIL", {"s/T": Expectation("a reason", "bbolt")}, FAILED, "output lacks 'bbolt'"),
        ("", {}, FAILED, "s/T failed"),
        ("T=PASS", {"s/T": FLAKY}, UNSTABLE, ""),
        ("T=FAIL T/a=FAIL T/b=PASS", {"s/T/a": FLAKY}, UNSTABLE, ""),
        ("T=FAIL T/a=PASS T/b=FAIL", {"s/T/a": FLAKY}, FAILED, "s/T/b failed"),
        ("T=FAIL T/a=PASS T/b=FAIL", {"s/T/a": FLAKY, "s/T/b": KNOWN}, FAILED, ""),
    ],
)
def test_verdict(
    results: str, listed: dict[str, Expectation], outcome: Outcome, surprise: str
) -> None:
    verdict = judge("s/T", output(results), listed)
    assert verdict.outcome is outcome
    assert [surprise in line for line in verdict.surprises] == [True] * bool(surprise)


def test_a_panic_after_the_result_is_a_failure() -> None:
    assert judge("s/T", output("T=PASS") + "\npanic: late\n", {}).outcome is FAILED


def test_table_counts_each_test_once_for_its_suite_and_server() -> None:
    passed, failed = Verdict(PASSED, "", []), Verdict(FAILED, "a reason", [])
    etcd = {"e2e/A": passed, "e2e/B": passed, "common/A": passed}
    lines = table({"etcd": etcd, "kvnode": etcd | {"e2e/B": failed}}).splitlines()
    assert lines[0].startswith("| tests | `e2e`, etcd | `e2e`, kvnode | `common`, etcd |")
    assert lines[2] == "| **passed** | 2 | 1 | 1 | 1 | 0 | 0 |"
    assert lines[5:] == [
        "| **failed** | 0 | 1 | 0 | 0 | 0 | 0 |",
        "| … a reason |  | 1 |  |  |  |  |",
    ]


def test_the_tests_that_cover_an_expected_failure_exist() -> None:
    for group in tomllib.loads(EXPECTED_FAILURES.read_text())["failures"]:
        for test in group.get("covered_by", []):
            file, name = test.split("::")
            assert f"def {name}(" in (ROOT / file).read_text(), test
