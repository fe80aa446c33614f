"""Runs each test of in_pods in its own network, mount and PID namespaces."""

from pathlib import Path

import pytest

from tests.support.faults.netns import inside, missing
from tests.support.servers.programs import program

pytestmark = pytest.mark.deploy


@pytest.mark.parametrize(
    "name",
    [
        "rolling_restart_and_one_lost_volume",
        "two_lost_volumes",
        "three_lost_volumes",
        "a_restore_with_forgotten_claims",
        "a_recovery_with_forgotten_claims_is_undone",
        "resizing_and_bootstrapping_again",
        "the_archiver",
    ],
)
def test_pods(name: str) -> None:
    if reason := missing():
        pytest.skip(reason)
    for needed in ("bwrap", "helm", "kube-apiserver", "kubectl"):
        program(needed)  # Nothing can be installed inside.
    print(inside(Path(__file__).with_name("in_pods.py"), f"test_{name}"))
