"""Which errors come from Ctrl-C."""

import pytest

from kvnode.base.system.interrupts import Terminated, is_from_sigint


@pytest.mark.parametrize(("kind", "expected"), [(KeyboardInterrupt, True), (Terminated, False)])
def test_an_error_of_the_cleanup_has_its_own_cause(kind, expected):
    error, cause = OSError(), TimeoutError()
    error.__context__ = kind()
    error.__cause__ = cause
    cause.__cause__ = error  # Python prevents only cycles of contexts.
    assert is_from_sigint(error) == expected
