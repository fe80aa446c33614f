"""A node finds its memory limit, and fits its buffers to it."""

from pathlib import Path

import pytest

from kvnode.base.errors import ConfigError
from kvnode.base.limits import GIB, MIB
from kvnode.base.system import cgroup, machine_memory
from kvnode.base.system.cgroup import memory_limit_bytes
from kvnode.config.loader import load_config
from kvnode.config.node_config import Config


@pytest.fixture(autouse=True)
def machine_bytes(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine_memory, "total_bytes", lambda: getattr(request, "param", 8 * GIB))
    monkeypatch.setattr(cgroup, "usable_cores", lambda: 2)


@pytest.mark.parametrize(
    ("groups", "files", "limit"),
    [
        ("0::/", {"memory.max": "160"}, 160),
        ("0::/", {"memory.max": "max", "memory.high": "max"}, 0),
        ("0::/a/b", {"a/b/memory.max": "max", "a/memory.max": "300", "c/memory.max": "1"}, 300),
        ("0::/a:b", {"a:b/memory.max": "300", "a:b/memory.high": "200"}, 200),
        ("4:cpu,memory:/a\n0::/", {"memory/a/memory.limit_in_bytes": "500"}, 500),
        ("4:memory:/docker/7f", {"memory/memory.limit_in_bytes": "500"}, 500),
        ("4:memory:/", {"memory/memory.limit_in_bytes": "9223372036854771712"}, 0),
        ("4:cpu:/a", {"memory/a/memory.limit_in_bytes": "500"}, 0),
    ],
)
def test_the_lowest_limit_of_the_own_cgroup_and_its_parents(
    tmp_path: Path, groups: str, files: dict[str, str], limit: int
) -> None:
    assert memory_limit_bytes(tmp_path) == 0
    paths = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in {"proc/self/cgroup": groups, **paths}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert memory_limit_bytes(tmp_path) == limit


@pytest.mark.parametrize("limit", [160 * MIB, 512 * MIB, GIB])
def test_the_defaults_fit_the_limit(limit: int) -> None:
    config, origin, warnings = load_config([], {}, limit)
    assert not warnings and origin["memory-limit-bytes"] == "cgroup"
    assert config.memtable_bytes + config.gateway_budget.total < 0.55 * limit


@pytest.mark.parametrize(
    ("flags", "limit"), [([], 0), ([], 3 * GIB), (["--memory-limit-bytes=0"], 100 * MIB)]
)
@pytest.mark.parametrize("machine_bytes", [0, 4 * GIB], indirect=True)
def test_enough_memory_changes_no_default(flags: list[str], limit: int) -> None:
    config, usual = load_config(flags, {}, limit).config, Config()
    assert config.buffers == usual.buffers
    for name in ("memtable_bytes", "max_client_bytes", "max_all_clients_bytes"):
        assert getattr(config, name) == getattr(usual, name)


@pytest.mark.parametrize("flag", ["--memtable-bytes=144MiB", "--max-request-bytes=10MiB"])
def test_a_flag_that_does_not_fit_is_kept_with_a_warning(flag: str) -> None:
    (warning,) = load_config([flag], {}, 256 * MIB).warnings
    assert "the memory limit is 256 MiB, but under load this node can take" in warning


@pytest.mark.parametrize(
    ("flags", "limit", "least"), [([], 100, 128), (["--gateways=4"], 160, 176)]
)
def test_a_node_that_cannot_fit_says_so(flags: list[str], limit: int, least: int) -> None:
    with pytest.raises(ConfigError, match=f"is {limit} MiB, but this node needs at least {least} "):
        load_config(flags, {}, limit * MIB)


@pytest.mark.parametrize("machine_bytes", [512 * MIB], indirect=True)
@pytest.mark.parametrize(("limit", "usable"), [(0, 512), (4096, 512), (256, 256)])
def test_the_buffers_fit_the_machine_and_the_limit(limit: int, usable: int) -> None:
    config = load_config([], {}, limit * MIB).config
    expected = Config(memory_limit_bytes=usable * MIB).buffers
    assert config.buffers == expected
    assert config.memtable_bytes == expected.memtable
    assert config.gateway_budget.total == expected.clients


@pytest.mark.parametrize("machine_bytes", [64 * MIB, 512 * MIB], indirect=True)
def test_a_small_machine_switches_on_no_refusal() -> None:
    config, _, warnings = load_config(["--gateways=4"], {})
    assert not warnings and not config.delete_bytes_max
    assert config.gateway_budget.client == Config().gateway_budget.client
    assert min(config.buffers) > MIB


@pytest.mark.parametrize(
    ("flags", "limit", "grows"),
    [
        ([], 0, True),
        ([], 3 * GIB, True),
        ([], 2 * GIB, False),
        (["--max-all-clients-bytes=2GiB"], 3 * GIB, False),
        (["--memtable-bytes=144MiB"], 0, False),
    ],
)
def test_memtables_grow_only_into_free_memory(flags: list[str], limit: int, grows: bool) -> None:
    config = load_config(flags, {}, limit).config
    growth = config.memtable_growth_bytes
    assert (growth > 0) == grows and config.memtable_bytes + growth <= GIB
    assert not grows or config.planned_memory_bytes + 3 * growth <= config.usable_memory_bytes


@pytest.mark.parametrize("machine_bytes", [0, 6 * GIB], indirect=True)
def test_each_of_several_gateways_has_the_thresholds_of_a_sole_one() -> None:
    config = load_config(["--gateways=4"], {}).config
    assert config.max_all_clients_bytes == 4 * GIB
    assert vars(config.gateway_budget) == vars(Config().gateway_budget)


@pytest.mark.parametrize(
    ("limit", "clients"), [(2264, 1024), (2265, 1025), (5335, 4095), (5336, 4096), (5337, 4096)]
)
def test_further_gateways_take_only_spare_memory(limit: int, clients: int) -> None:
    config, _, warnings = load_config(["--gateways=4"], {}, limit * MIB)
    assert config.max_all_clients_bytes == clients * MIB
    assert config.memtable_bytes == Config().memtable_bytes and not warnings


def test_an_explicit_limit_for_all_clients_is_the_total_of_the_node() -> None:
    config = load_config(["--gateways=4", "--max-all-clients-bytes=1GiB"], {}).config
    assert config.gateway_budget.total == 256 * MIB
