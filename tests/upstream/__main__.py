"""Runs the tests of etcd and Kubernetes against kvnode with four gateways, or against etcd.

The run fails if a test fails that tests/upstream/expected_failures.toml doesn't list, or if a
listed test doesn't fail. Each test's output is kept in build/upstream/SERVER/SUITE/TEST.log.

It needs `ip` and `curl`, and either root or permission to create user namespaces. On two cores, it
takes about 50 minutes. Run nothing else beside it, because many tests allow only 10 s.

--publish needs a log of every test for both servers, all from the same commit, without uncommitted
changes. A test that failed unexpectedly may be repeated, but then counts as "passed only when
repeated".
"""

import argparse
import os
import subprocess
import sys
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatchcase

import pytest

from bench.harness import other_build
from tests.support.paths import ROOT
from tests.upstream import report
from tests.upstream.results import (
    Outcome,
    Verdict,
    common_commit,
    expected_failures,
    is_within,
    judge,
    next_origin,
)
from tests.upstream.suites import ISOLATED, RUN_ALONE, SERVERS, SUITES, Runner, build, log_path


def read_log(server: str, test: str) -> str:
    """Returns an empty text if the test has not run yet."""
    path = log_path(server, test)
    return path.read_text(errors="replace") if path.exists() else ""


def read_verdict(server: str, test: str) -> Verdict:
    if not (log := read_log(server, test)):
        return Verdict(Outcome.SKIPPED, "", [f"{test} has not run yet"])
    return judge(test, log, expected_failures(server))


def run_tests(server: str, tests: Sequence[str], jobs: int) -> None:
    def run(test: str) -> None:
        commit = other_build.describe(ROOT)  # for each test, because files may change meanwhile
        origin = next_origin(commit, read_log(server, test), read_verdict(server, test))
        runner.run(test, origin.line)
        verdict = read_verdict(server, test)
        remark = "UNEXPECTED" if verdict.surprises else verdict.reason
        print(f"{verdict.outcome:8} {test}  {remark}".rstrip(), flush=True)

    runner = Runner(server)
    with ThreadPoolExecutor(jobs) as pool:
        list(pool.map(run, [test for test in tests if not test.startswith(RUN_ALONE)]))
    for test in tests:
        if test.startswith(RUN_ALONE):
            run(test)


def summarize(server: str, verdicts: dict[str, Verdict], all_tests: Sequence[str]) -> bool:
    """Prints the counts and the surprises. Returns whether there was no surprise."""
    surprises = [line for verdict in verdicts.values() for line in verdict.surprises] + [
        f"{name} is listed, but there is no such test"
        for name in expected_failures(server)
        if not any(is_within(name, test) for test in all_tests)
    ]
    for suite in SUITES:
        if counts := Counter(v.outcome for test, v in verdicts.items() if is_within(test, suite)):
            print(f"{server}, {suite}:", ", ".join(f"{counts[each]} {each}" for each in Outcome))
    for line in surprises:
        print(f"{server}: {line}")
    print("FAILED" if surprises else "Every result is the expected one.")
    return not surprises


def main() -> int:
    parser = argparse.ArgumentParser("make test-upstream", description=__doc__)
    parser.add_argument(
        "patterns", nargs="*", default=["*"], help="such as 'common/*' or '*Lease*'  [all tests]"
    )
    parser.add_argument("--server", choices=SERVERS, default="kvnode", help="[kvnode]")
    parser.add_argument(
        "--jobs", type=int, default=len(os.sched_getaffinity(0)), help="tests at once  [the cores]"
    )
    parser.add_argument(
        "--publish",
        action="store_true",
        help="run nothing, and write the results of both servers into etcd.md and the README",
    )
    options = parser.parse_args()
    try:
        build()
    except (OSError, subprocess.CalledProcessError) as error:
        parser.error(f"could not build the tests, which need Go 1.27: {error}")
    all_tests = [test for suite in SUITES.values() for test in suite.tests()]

    if options.publish:
        verdicts = {each: {t: read_verdict(each, t) for t in all_tests} for each in SERVERS}
        if not all([summarize(server, verdicts[server], all_tests) for server in SERVERS]):
            return 1
        try:
            commit = common_commit(read_log(each, test) for each in SERVERS for test in all_tests)
        except ValueError as error:
            parser.error(str(error))
        report.publish(verdicts, commit)
        return 0

    tests = [t for t in all_tests if any(fnmatchcase(t, pattern) for pattern in options.patterns)]
    if not tests:
        parser.error("no test matches. A test's name starts with its suite, as in e2e/TestCtlV3Put")
    if subprocess.run([*ISOLATED, "true"]).returncode:
        parser.error("the tests need network namespaces: install iproute2, and run them as root")
    try:
        run_tests(options.server, tests, options.jobs)
    except pytest.skip.Exception as error:  # etcd's programs could not be built
        parser.error(str(error))
    print(f"\nThe output of each test is in {log_path(options.server, 'SUITE/TEST')}.")
    found = {test: read_verdict(options.server, test) for test in tests}
    return 0 if summarize(options.server, found, all_tests) else 1


if __name__ == "__main__":
    sys.exit(main())
