"""Each check of an invariant in _core/mvcc and _core/txn catches a seeded bug.

All bugs are compiled into one copy of the repository, and a variable switches one of them on.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.paths import ROOT
from tests.support.sanitizers import SKIPPED


class Bug(NamedTuple):
    module: str
    correct: str
    seeded: str  # `{}` stands for the correct text, and BUG for whether the bug is switched on
    tests: str  # arguments of pytest that reach it


BUDGET = "tests/unit/state/test_budget.py"
COUNTS = "tests/unit/core/mvcc/test_counts.py"
GAPS = "tests/unit/state/test_gaps.py -k model"
PASSES = "tests/unit/state/test_passes.py"
PAUSES = "tests/unit/core/shared/test_pauses.py"
PUBLISH = "tests/unit/state/test_publish.py"
RANGES = "tests/unit/core/mvcc/test_ranges.py"
RECORDS = "tests/unit/core/mvcc/test_records.py"
STAMPS = "tests/unit/core/mvcc/test_stamps.py"
RANDOM_LOGS = f"{BUDGET} -k verdicts"
ON_A_NODE = "tests/node/clients/test_python_client.py::test_transactions"
SKIP = "if not BUG: {}"
BUGS = {
    "counts 4": Bug("counts", "rebalance(counter, txn, block.lower)", SKIP, COUNTS),
    "passes 2": Bug(
        "passes",
        "for index in range(first, end):",
        "if BUG: split_at(passes, kv_slice(start.p, 0))\n    {}",
        PASSES,
    ),
    "publication_executor 1": Bug(
        "publication_executor",
        "code = code or admit_put(writer, budget, &put, &stored_bytes)",
        "{}\n        if BUG: write_put(writer, &put, NULL, NULL)",
        PUBLISH,
    ),
    "publication_executor 3": Bug(
        "publication_executor", "code = CODE_TOO_MUCH_WORK", SKIP, f"{PUBLISH} -k matching"
    ),
    "publication_executor 4": Bug(
        "publication_executor", "message.n if puts.count", "{} or BUG", f"{STAMPS} -k deletes"
    ),
    "ranges 1": Bug("ranges", "<uint64_t>state.revision", "{} + BUG", COUNTS),
    "ranges 2": Bug("ranges", "floor > state.revision", "{} and not BUG", f"{RANGES} -k freed"),
    "ranges 3": Bug("ranges", "elif needs_sorting(req)", "{} or BUG", f"{RANGES} -k several_steps"),
    "read_only_txn 1": Bug(
        "read_only_txn", "stop_at = txn.part.keys", "{} - BUG * txn.measured", PAUSES
    ),
    "read_only_txn 2": Bug("read_only_txn", "txn.compacted,\n", "1000000 * BUG + {}", PAUSES),
    "read_only_txn 3": Bug("read_only_txn", "txn.range.sizing = not txn.measured", SKIP, PAUSES),
    "records 2": Bug("records", "size_t n = kv_size(kv)", "{} - BUG", f"{RECORDS} -k every_chunk"),
    "records 3": Bug(
        "key_index", "head_of_version(&new, ", "{}&new if BUG else ", f"{RECORDS} -k example"
    ),
    "revision_times 2": Bug(
        "revision_times", "is_compacted(table, 0, compacted", "{} + 9 * BUG", f"{STAMPS} -k jumping"
    ),
    "revision_times 3": Bug("revision_times", "low_ms=min(", "low_ms=BUG + min(", STAMPS),
    "tombstone_gaps 1": Bug("writer", "gaps_remove(&writer.gaps, kv.key)", SKIP, GAPS),
    "tombstone_gaps 2": Bug("tombstone_gaps", "middle.push_back(0)", SKIP, GAPS),
    "tombstone_gaps 4": Bug(
        "tombstone_gaps",
        "if gaps.bytes > BYTES_MAX:\n        gaps_clear",
        "if BUG and gaps.bytes: gaps.bytes += BYTES_MAX\n    el{}",
        GAPS,
    ),
    "txn_executor 1": Bug(
        "txn_executor",
        "run.puts.count += 1",
        "{}\n    if BUG: write_put(run.writer, request, NULL, NULL)",
        RANDOM_LOGS,
    ),
    "txn_executor 2": Bug("txn_executor", "run.at += 1", SKIP, RANDOM_LOGS),
    "txn_executor 3": Bug(
        "txn_executor", "if must_measure_deferred(run)", "{} and not BUG", RANDOM_LOGS
    ),
    "work_budget 2": Bug("work_budget", "if not is_readers_batch(budget)", "{} or BUG", BUDGET),
    "work_budget 3": Bug(
        "work_budget",
        "budget.work += work",
        "if BUG and exhausted(budget): budget.work = budget.largest\n    {}",
        RANDOM_LOGS,
    ),
    "writer 2": Bug("writer", "writer.sub += 1", "{} + BUG", PUBLISH),
    "writer 3": Bug("txn_executor", "put_prepare(run.w", "CODE_OK if BUG else {}", RANDOM_LOGS),
    "writer 5": Bug("writer", "tombstone and not find_live", "not BUG and {}", RANDOM_LOGS),
}
# Runs pytest until the invariant argv[1] is violated. The bug could crash or hang it afterwards.
CAUGHT = 99
UNTIL_VIOLATED = f"""
import os, sys, pytest
from tests.support.checkers import invariants
invariants.record = lambda path, name: name == sys.argv[1] and os._exit({CAUGHT})
pytest.main(sys.argv[2:])
"""


def sources(root: Path) -> dict[str, Path]:
    folders = (root / "kvnode/_core/mvcc", root / "kvnode/_core/txn")
    return {path.stem: path for folder in folders for path in folder.glob("*.pyx")}


def variable_of(name: str) -> str:
    return "SEEDED_" + name.replace(" ", "_")


def seeded_texts() -> dict[str, str]:
    """Returns the modules that have bugs."""
    texts = {bug.module: sources(ROOT)[bug.module].read_text() for bug in BUGS.values()}
    for name, (module, correct, seeded, _) in BUGS.items():
        assert texts[module].count(correct) == 1, f"the bug for {name} no longer fits the code"
        switch = f'(getenv("{variable_of(name)}") != NULL)'
        replacement = seeded.replace("BUG", switch).format(correct)
        texts[module] = texts[module].replace(correct, replacement)
    return {module: text + "from libc.stdlib cimport getenv\n" for module, text in texts.items()}


@pytest.fixture(scope="module")
def tree(tmp_path_factory: pytest.TempPathFactory) -> Path:
    copy = tmp_path_factory.mktemp("seeded") / "tree"
    shutil.copytree(ROOT, copy, ignore=shutil.ignore_patterns(*SKIPPED))
    texts = seeded_texts()
    for module, text in texts.items():
        sources(copy)[module].write_text(text)
    variables = {"KVNODE_EXT": ",".join(texts), "CFLAGS": "-O0", "PYTHONPATH": str(copy)}
    command = [sys.executable, "tools/build.py"]
    subprocess.run(command, cwd=copy, env=os.environ | variables, check=True)
    return copy


def run_with_bug(tree: Path, name: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, *arguments],
        cwd=tree,
        env=os.environ | {"PYTHONPATH": str(tree), variable_of(name): "1"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


def test_each_check_has_a_bug_that_fits_the_code() -> None:
    text = "".join(path.read_text() for path in sources(ROOT).values())
    assert set(re.findall(r' invariant\([^"]*"(\w+ \d+)"', text)) == set(BUGS)
    seeded_texts()


def test_only_tests_switch_the_checks_on() -> None:
    files = [*ROOT.glob("kvnode/**/*.py"), *ROOT.glob("kvnode/**/*.pyx")]
    users = [path.name for path in files if "set_violation_handler" in path.read_text()]
    assert users == ["invariants.pyx"]


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize("name", BUGS)
def test_the_check_catches_its_bug(tree: Path, name: str) -> None:
    done = run_with_bug(tree, name, "-c", UNTIL_VIOLATED, name, *BUGS[name].tests.split())
    assert done.returncode == CAUGHT, done.stdout[-4000:]


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize(
    "command",
    [f"pytest -x {PUBLISH}", f"pytest -x {ON_A_NODE}", "tests.sim --seed 1"],
    ids=["test", "node", "simulator"],
)
def test_a_violation_fails_the_run(tree: Path, command: str) -> None:
    done = run_with_bug(tree, "writer 2", "-m", *command.split())
    assert done.returncode and "violated invariants: writer 2" in done.stdout, done.stdout[-4000:]
