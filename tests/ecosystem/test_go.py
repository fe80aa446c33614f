"""Tests Go's clientv3 and its companion packages. See go/suite."""

from __future__ import annotations

from tests.ecosystem import programs
from tests.ecosystem.conftest import Target
from tests.ecosystem.suite import need, run


def test_clientv3(server: Target) -> None:
    program = need(programs.go, "go", "suite")
    run("go clientv3 3.7.1", server.name, [program, server.endpoint], cases_min=92)
