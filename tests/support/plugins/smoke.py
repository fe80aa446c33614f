"""A pytest plugin that selects the smoke tests, which `make test` runs with --smoke.

They show whether kvnode works on this machine. `make test-full` runs them and all other tests that
are not slow. The rules are:
  1. Each unit test of kvnode is a smoke test. Any other test needs the mark `smoke`.
  2. The mark `full` excludes a test, and so does `slow`.
  3. Only the first case of a parametrized test runs. `smoke(cases=2)` asks for more.
  4. The run uses neither etcd nor the other Go programs, even if they are installed. So it
     leaves out each case that has `etcd` as a part of its ID.

--after-smoke selects what such a run has not covered. That includes the smoke tests in files that
import support/servers/etcd, because some of them also compare with etcd where it is available.
"""

import re
from collections import Counter
from collections.abc import Generator, Iterator
from functools import cache
from pathlib import Path

import pytest

from tests.support.servers import etcd

DEVELOPMENT_TOOLS = ("tests/unit/bench/", "tests/unit/tools/")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--smoke", action="store_true", help="run only the tests of `make test`")
    parser.addoption("--after-smoke", action="store_true", help="don't repeat `make test`")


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


def smoke_tests(items: list[pytest.Item]) -> Iterator[pytest.Item]:
    taken: Counter[str] = Counter()
    for item in items:
        test, _, case = item.nodeid.removesuffix("]").partition("[")
        if taken[test] < smoke_cases(item) and "etcd" not in case.lower().split("-"):
            taken[test] += 1
            yield item


@cache
def imports_etcd(path: Path) -> bool:
    return bool(re.search(r"support\.servers(\.| import .*\b)etcd\b", path.read_text()))


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(
    config: pytest.Config, items: list[pytest.Item]
) -> Generator[None]:
    """Selects the tests, before pytest filters the cases or changes their order."""
    left_out: set[pytest.Item] = set()
    if config.getoption("smoke"):
        left_out = set(items) - set(smoke_tests(items))
    elif config.getoption("after_smoke"):
        left_out = {item for item in smoke_tests(items) if not imports_etcd(item.path)}
    config.hook.pytest_deselected(items=list(left_out))
    items[:] = [item for item in items if item not in left_out]
    return (yield)
