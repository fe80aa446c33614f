"""Runs the tests of in_addresses.py, each in its own network namespace."""

from pathlib import Path

import pytest

from tests.support.faults.netns import inside, missing, names_in

ADDRESSES = Path(__file__).with_name("in_addresses.py")


@pytest.mark.slow(seconds=120)
@pytest.mark.parametrize("name", names_in(ADDRESSES))
def test_urls_mean_what_they_mean_to_etcd(name: str) -> None:
    if reason := missing():
        pytest.skip(reason)
    print(inside(ADDRESSES, name))
