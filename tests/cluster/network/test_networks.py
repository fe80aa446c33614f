"""Runs tests in their own network, mount and PID namespaces, on fast and on slow links."""

from pathlib import Path

import pytest

from tests.support.faults.netns import inside, missing, names_in
from tests.support.faults.switch import Speed
from tests.support.plugins.skips import need_programs

FAULTS = Path(__file__).with_name("in_networks.py")
SLOW = Path(__file__).with_name("in_slow_networks.py")
LATE = Path(__file__).with_name("in_late_writes.py")
GRAY = Path(__file__).with_name("in_gray_networks.py")
IPV6 = Path(__file__).with_name("in_ipv6.py")
SECURE = Path(__file__).with_name("in_secure_cluster.py")
NEMESIS = Path(__file__).parents[1] / "consistency/test_nemesis.py"
FAR_APART = Speed(50, round_trip_ms=80)


@pytest.fixture(autouse=True)
def _tools() -> None:
    if reason := missing():
        print(f"skipped: {reason}")
        pytest.skip(reason)


@pytest.mark.slow(seconds=20)
def test_the_guide_to_a_secure_cluster() -> None:
    need_programs("rsync", "setpriv")
    print(inside(SECURE, "test_the_guide"))


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize("name", names_in(IPV6))
def test_ipv6(name: str) -> None:
    print(inside(IPV6, name))


@pytest.mark.slow(seconds=90)
@pytest.mark.parametrize("name", names_in(FAULTS))
def test_under_network_faults(name: str) -> None:
    print(inside(FAULTS, name))


@pytest.mark.slow(seconds=40)
@pytest.mark.parametrize("name", names_in(LATE))
def test_no_late_write(name: str) -> None:
    print(inside(LATE, name))


@pytest.mark.slow(seconds=40)
@pytest.mark.parametrize("name", names_in(GRAY))
def test_gray_failures(name: str) -> None:
    print(inside(GRAY, name))


@pytest.mark.slow(seconds=100)
@pytest.mark.parametrize("name", names_in(SLOW))
def test_slow_but_healthy(name: str) -> None:
    print(inside(SLOW, name))


@pytest.mark.slow(seconds=100)
@pytest.mark.parametrize(
    ("file", "name"),
    [
        (FAULTS, "test_full_partitions_with_tls"),
        (FAULTS, "test_one_way_partitions"),
        (FAULTS, "test_learner_is_cut_off_during_a_snapshot_transfer"),
        (NEMESIS, "test_leaders_are_killed[3]"),
        (NEMESIS, "test_a_rolling_restart[3]"),
        (NEMESIS, "test_membership_changes_while_leaders_are_killed"),
    ],
    ids=lambda value: getattr(value, "stem", value),
)
def test_faults_of_members_that_are_far_apart(file: Path, name: str) -> None:
    print(inside(file, name, speed=FAR_APART))
