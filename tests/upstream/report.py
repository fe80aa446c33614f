"""Writes the counts of both servers into etcd.md and the README."""

from collections.abc import Iterable, Mapping

from bench.publish import replace_sections
from tests.support.paths import ROOT
from tests.upstream.results import Outcome, Verdict
from tests.upstream.suites import SERVERS, SUITES

Verdicts = Mapping[str, Mapping[str, Verdict]]
"""By the server, and then by the test's full name."""


def _of_suites(verdicts: Mapping[str, Verdict], *suites: str) -> list[Verdict]:
    return [verdict for test, verdict in verdicts.items() if test.partition("/")[0] in suites]


def table(verdicts: Verdicts) -> str:
    """Returns a column for each suite and server, and a row for each outcome and reason."""

    def row(title: str, cells: Iterable[object]) -> str:
        return f"| {title} | {' | '.join(map(str, cells))} |"

    columns = {
        f"`{suite}`, {server}": _of_suites(verdicts[server], suite)
        for suite in SUITES
        for server in SERVERS
    }
    lines = [row("tests", columns), row("---", ["---:"] * len(columns))]
    for outcome in Outcome:
        counts = (sum(v.outcome is outcome for v in column) for column in columns.values())
        lines.append(row(f"**{outcome}**", counts))
    reasons = [v.reason for column in columns.values() for v in column if v.reason]
    for reason in sorted(set(reasons), key=lambda reason: (-reasons.count(reason), reason)):
        counts = (sum(v.reason == reason for v in column) or "" for column in columns.values())
        lines.append(row(f"… {reason}", counts))
    return "\n".join(lines)


def summary(verdicts: Verdicts) -> str:
    """Returns the README's sentences."""

    def outcomes(server: str, *suites: str) -> list[Outcome]:
        return [verdict.outcome for verdict in _of_suites(verdicts[server], *suites)]

    def passes(found: list[Outcome]) -> str:
        repeated = found.count(Outcome.PASSED_WHEN_REPEATED)
        remark = f" (and {repeated} more when repeated)" if repeated else ""
        return f"{found.count(Outcome.PASSED)}{remark}"

    kvnode, etcd = outcomes("kvnode", "e2e", "common"), outcomes("etcd", "e2e", "common")
    contract = outcomes("kvnode", "kubernetes")
    return (
        f"`make test-upstream` runs etcd's own {len(kvnode)} end-to-end tests. "
        f"kvnode passes {passes(kvnode)}, [fails {kvnode.count(Outcome.FAILED)}]"
        "(docs/reference/etcd.md#the-tests-of-etcd-and-kubernetes) "
        f"and skips {kvnode.count(Outcome.SKIPPED)}; etcd passes {passes(etcd)}. "
        f"kvnode also passes {passes(contract)} of Kubernetes' {len(contract)} storage tests."
    )


def publish(verdicts: Verdicts, commit: str) -> None:
    section = f"{table(verdicts)}\n\nAll these results are from commit {commit}."
    replace_sections(ROOT / "docs/reference/etcd.md", {"upstream": section})
    replace_sections(ROOT / "README.md", {"upstream": summary(verdicts)})
