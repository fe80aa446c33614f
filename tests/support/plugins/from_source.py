"""A pytest plugin that refuses old binaries, and applies the mark `from_source`.

A process can't hold both forms of a module. So the marked tests run in a second process, which they
share. Their arguments are pickled: use `pytest.MonkeyPatch.context()` instead of the fixture.
"""

import contextlib
import inspect
import io
import multiprocessing
import traceback
from collections.abc import Callable
from functools import cache, partial
from multiprocessing.pool import Pool

import pytest

from kvnode.base import typed_modules
from tests.support import compiled
from tests.support.checkers import invariants
from tests.support.paths import ROOT
from tools.build_inputs import BuildInputs


def pytest_sessionstart() -> None:
    if problem := typed_modules.build_problem():
        raise pytest.UsageError(problem)
    sources = [*ROOT.glob("kvnode/**/*.pyx"), *ROOT.glob("tests/ext/*.pyx")]
    if outdated := BuildInputs(ROOT).outdated(sources + typed_modules.compiled_sources()):
        names = ", ".join(sorted(source.name for source in outdated))
        raise pytest.UsageError(
            "these modules are not compiled, or they or their .pxd and .h files have changed "
            f"since: {names}; run `make setup`"
        )


@cache
def source_process() -> Pool:
    return multiprocessing.get_context("spawn").Pool(1, compiled.use_source)


def stop_source_process() -> None:
    if source_process.cache_info().currsize:
        source_process().terminate()
        source_process.cache_clear()


def run(test: Callable[[], None]) -> tuple[str, str]:
    """Returns a test's output, and its traceback if it fails."""
    invariants.enable_under_pytest()
    with contextlib.redirect_stdout(io.StringIO()) as output:
        try:
            test()
        except BaseException:  # pytest.fail raises no Exception
            return output.getvalue(), traceback.format_exc()
    return output.getvalue(), ""


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    if not pyfuncitem.get_closest_marker("from_source") or typed_modules.runs_from_source():
        return None
    test = pyfuncitem.obj
    arguments = {name: pyfuncitem.funcargs[name] for name in inspect.signature(test).parameters}
    try:
        output, failure = source_process().apply(run, [partial(test, **arguments)])
    except BaseException:  # after a timeout, the process is still busy
        stop_source_process()
        raise
    print(output, end="")
    if failure:
        pytest.fail(failure, pytrace=False)
    return True


def pytest_sessionfinish() -> None:
    stop_source_process()
