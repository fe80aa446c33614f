"""How `make test-upstream` judges a Go test's output, and that its list of failures is sound."""

import tomllib

import pytest

from tests.support.paths import ROOT
from tests.upstream.report import summary, table
from tests.upstream.results import (
    EXPECTED_FAILURES,
    Expectation,
    Origin,
    Outcome,
    Verdict,
    common_commit,
    judge,
    next_origin,
)

PASSED, REPEATED, SKIPPED, UNSTABLE, FAILED = Outcome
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
    assert lines[6:] == [
        "| **failed** | 0 | 1 | 0 | 0 | 0 | 0 |",
        "| … a reason |  | 1 |  |  |  |  |",
    ]


@pytest.mark.parametrize(
    ("runs", "outcome"),
    [
        ("a:PASS a:PASS", PASSED),
        ("a:FAIL a:PASS", REPEATED),
        ("a:FAIL a:PASS a:PASS", REPEATED),
        ("a:FAIL a:FAIL", FAILED),
        ("a:FAIL b:PASS", PASSED),
    ],
)
def test_a_repetition_does_not_hide_a_failure_of_its_commit(runs: str, outcome: Outcome) -> None:
    log = ""
    for run in runs.split():
        commit, result = run.split(":")
        log = next_origin(commit, log, judge("s/T", log, {})).line + output(f"T={result}")
    assert judge("s/T", log, {}).outcome is outcome


def test_the_readme_counts_repeated_tests_apart() -> None:
    etcd = {"e2e/A": Verdict(PASSED, "", []), "e2e/B": Verdict(REPEATED, "", [])}
    assert "etcd passes 1 (and 1 more when repeated)." in summary({"etcd": etcd, "kvnode": {}})


def test_only_the_logs_of_one_unchanged_commit_are_published() -> None:
    first, second, changed = (Origin(name).line for name in ("a", "b", "a-dirty"))
    assert common_commit([first, Origin("a", 1).line]) == "a"
    for logs in [first, second], [changed], [first, output("T=PASS")], [output("T=PASS")]:
        with pytest.raises(ValueError, match="one unchanged commit"):
            common_commit(logs)


def test_the_tests_that_cover_an_expected_failure_exist() -> None:
    for group in tomllib.loads(EXPECTED_FAILURES.read_text())["failures"]:
        for test in group.get("covered_by", []):
            file, name = test.split("::")
            assert f"def {name}(" in (ROOT / file).read_text(), test
