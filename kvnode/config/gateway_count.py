"""Chooses the default of --gateways from the cores and the memory that a node may use.

Invariant: each gateway has as much memory for its clients as a sole gateway would have. A request
is served by one gateway, so a smaller share would refuse requests that a sole gateway serves.
"""

from collections.abc import Callable
from dataclasses import replace

from kvnode.base.limits import GIB
from kvnode.config.node_config import Config

GATEWAYS_MAX = 8
CORES_MIN = 4  # with fewer, consensus and the applier need the cores that one gateway leaves
BYTES_PER_GATEWAY = 2 * GIB  # its clients may take half, which leaves the rest to the page cache
REPORTED_PART = 0.9  # the firmware and the kernel reserve up to a tenth of a machine's memory


def with_default_gateways(config_for: Callable[[int], Config], cores: float) -> Config:
    """Returns `config_for(N)` for the default number of gateways, with the reason for N."""
    sole = config_for(1)
    sizes = sole.memory_limit_bytes, sole.machine_bytes / REPORTED_PART
    memory_bytes = min(filter(None, sizes), default=0)
    # Concurrent lists of large values keep up with etcd only if nearly each core has a gateway.
    by_cores = cores if cores >= CORES_MIN else 1
    wanted = int(min(by_cores, memory_bytes / BYTES_PER_GATEWAY, GATEWAYS_MAX))
    candidates = map(config_for, range(wanted, 1, -1))
    chosen = next((config for config in candidates if _fits(config, sole)), sole)
    memory = f"{sole.usable_memory_bytes / GIB:.1f} GiB of" if memory_bytes else "unknown"
    reason = f"the default for {cores:g} {'core' if cores == 1 else 'cores'} and {memory} memory"
    if chosen.gateways < wanted:
        reason += f" is {wanted}, but the memory flags allow no more"
    return replace(chosen, gateways_reason=reason)


def _fits(config: Config, sole: Config) -> bool:
    share = config.max_all_clients_bytes // config.gateways
    return (
        share >= sole.max_all_clients_bytes
        and config.planned_memory_bytes <= config.usable_memory_bytes
    )
