"""A pytest plugin that selects the smoke tests, which `make test` runs with --smoke.

They show whether kvnode works on this machine. `make test-full` runs them and all other tests that
are not slow. The rules are:
  1. Each unit test of kvnode is a smoke test. Any other test needs the mark `smoke`.
  2. The mark `full` excludes a test, and so does `slow`.
  3. Only the first case of a parametrized test runs. `smoke(cases=2)` asks for more.
  4. The run uses neither etcd nor the other Go programs, even if they are installed. So it
     leaves out each case that has `etcd` as a part of its ID.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator
from pathlib import Path

import pytest

from tests.support.servers import etcd

DEVELOPMENT_TOOLS = ("tests/unit/bench/", "tests/unit/tools/")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--smoke", action="store_true", help="run only the tests of `make test`")


def pytest_configure(config: pytest.Config) -> None:
    etcd.enabled = not config.getoption("smoke")


def is_unit_test(name: str) -> bool:
    """Returns whether a path or a test's ID, relative to the root, is a unit test of kvnode."""
    return name.startswith("tests/unit/") and not name.startswith(DEVELOPMENT_TOOLS)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Leaves out the files without smoke tests, which may import packages that are missing."""
    if config.getoption("smoke") and collection_path.match("test_*.py"):
        name = str(collection_path.relative_to(config.rootpath))
        if not is_unit_test(name) and b"pytest.mark.smoke" not in collection_path.read_bytes():
            return True
    return None


def smoke_cases(item: pytest.Item) -> int:
    """Returns how many cases of this test are smoke tests."""
    if item.get_closest_marker("full") or item.get_closest_marker("slow"):
        return 0
    if mark := item.get_closest_marker("smoke"):
        return mark.kwargs.get("cases", 1)
    return int(is_unit_test(item.nodeid))


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(
    config: pytest.Config, items: list[pytest.Item]
) -> Generator[None, None, None]:
    """Selects the smoke tests, before pytest filters the cases or changes their order."""
    if config.getoption("smoke"):
        taken: Counter[str] = Counter()
        selected, deselected = [], []
        for item in items:
            test, _, case = item.nodeid.removesuffix("]").partition("[")
            if taken[test] < smoke_cases(item) and "etcd" not in case.lower().split("-"):
                taken[test] += 1
                selected.append(item)
            else:
                deselected.append(item)
        config.hook.pytest_deselected(items=deselected)
        items[:] = selected
    return (yield)
