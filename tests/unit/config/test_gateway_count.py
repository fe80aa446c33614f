"""The default number of gateways follows the machine."""

from itertools import product
from unittest.mock import patch

import pytest

from kvnode.base.limits import GIB
from kvnode.base.system import cgroup, machine_memory
from kvnode.config.loader import load_config
from kvnode.config.memory_plan import GATEWAY_BYTES
from kvnode.config.node_config import Config


def config_on(cores: float, gib: float, *flags: str, limit_gib: float = 0) -> Config:
    with (
        patch.object(cgroup, "usable_cores", return_value=cores),
        patch.object(machine_memory, "total_bytes", return_value=int(gib * GIB)),
    ):
        return load_config(flags, {}, int(limit_gib * GIB)).config


def test_one_gateway_for_every_core_from_four_on() -> None:
    expected = {0.5: 1, 3.9: 1, 4: 4, 5.5: 5, 7: 7, 8: 8, 128: 8}
    assert {cores: config_on(cores, 64).gateways for cores in expected} == expected


def test_one_gateway_for_every_2_gib_that_the_machine_is_sold_with() -> None:
    expected = {0: 1, 0.5: 1, 3.5: 1, 3.7: 2, 7.1: 3, 7.3: 4, 14.3: 7, 14.5: 8, 512: 8}
    assert {gib: config_on(16, gib).gateways for gib in expected} == expected


def test_a_memory_limit_is_exact() -> None:
    expected = {0.125: 1, 3.9: 1, 4: 2, 15.9: 7, 16: 8}
    assert {gib: config_on(16, 15.6, limit_gib=gib).gateways for gib in expected} == expected


@pytest.mark.parametrize(
    ("flag", "gateways", "reason"),
    [
        ("--name=a", 8, "the default for 8 cores and 15.6 GiB of memory"),
        ("--gateways=1", 1, "set by --gateways"),
        ("--gateways=9", 9, "set by --gateways"),
        ("--memory-limit-bytes=8GiB", 4, "and 8.0 GiB of memory"),
        ("--max-all-clients-bytes=4GiB", 1, "is 8, but the memory flags allow no more"),
        ("--max-all-clients-bytes=64MiB", 1, "allow no more"),
        ("--max-client-bytes=4GiB", 3, "allow no more"),
    ],
)
def test_flags_and_the_reason(flag: str, gateways: int, reason: str) -> None:
    config = config_on(8, 15.6, flag)
    assert config.gateways == gateways and config.gateways_reason.endswith(reason)


def test_no_threshold_is_lower_than_that_of_a_sole_gateway() -> None:
    flags = "--name=a", "--max-all-clients-bytes=2GiB", "--max-client-bytes=2GiB"
    for gib, limit_gib, flag in product((3.7, 7.3, 15), (0, 4, 8), flags):
        config = config_on(16, gib, flag, limit_gib=limit_gib)
        added_gib = (config.gateways - 1) * GATEWAY_BYTES / GIB
        sole = config_on(1, gib, flag, limit_gib=max(0, limit_gib - added_gib))
        for name, size in vars(sole.gateway_budget).items():
            assert getattr(config.gateway_budget, name) >= size, (name, gib, limit_gib, flag)
