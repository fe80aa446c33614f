"""The stores that the benchmark fills."""

from __future__ import annotations

from dataclasses import dataclass, replace

from kvnode.base.limits import GIB, MIB

MEMORY_BYTES_MIN = 256 * MIB
SMALL_VALUES = range(256, 257)
LARGE_VALUES = range(2000, 8001)


@dataclass(frozen=True)
class Store:
    title: str
    keys: int
    value_sizes: range
    memory_bytes: int
    """The limit of each member, with its page cache."""
    disk_bytes: int
    """The room for each member's databases. A defragmentation needs two."""
    loaded_part: float
    """The load ends early once it has added this part of `keys`, so that the size stays known."""
    leases: int = 0
    """The fill attaches each key to one of so many leases, at random."""
    members: int = 1
    products: tuple[str, ...] = ("kvnode",)

    def scaled(self, part: float) -> Store:
        return replace(
            self,
            keys=round(self.keys * part),
            memory_bytes=max(MEMORY_BYTES_MIN, round(self.memory_bytes * part)),
            disk_bytes=round(self.disk_bytes * part),
        )


BEYOND_MEMORY = Store(
    "1.3 GB in values of 2 to 8 kB, with 384 MiB of memory",
    keys=240_000,
    value_sizes=LARGE_VALUES,
    memory_bytes=384 * MIB,
    disk_bytes=4 * GIB,
    loaded_part=0.05,
)
STORES = {
    "small_values": Store(
        "10 million keys of 256 bytes, with 8 GiB of memory",
        keys=10_000_000,
        value_sizes=SMALL_VALUES,
        memory_bytes=8 * GIB,
        disk_bytes=30 * GIB,
        loaded_part=0.25,
    ),
    "three_members": Store(
        "4 GB in values of 2 to 8 kB, on three members with 1 GiB each",
        keys=800_000,
        value_sizes=LARGE_VALUES,
        memory_bytes=GIB,
        disk_bytes=11 * GIB,
        loaded_part=0.05,
        members=3,
    ),
    "large_values": Store(
        "16 GB in values of 2 to 8 kB, with 4 GiB of memory",
        keys=3_200_000,
        value_sizes=LARGE_VALUES,
        memory_bytes=4 * GIB,
        disk_bytes=44 * GIB,
        loaded_part=0.05,
    ),
    "beyond_memory": BEYOND_MEMORY,
    "leased_keys": replace(
        BEYOND_MEMORY, title=f"{BEYOND_MEMORY.title}, and 1,000 leases", leases=1000
    ),
    "beside_etcd": Store(
        "2.5 million keys of 256 bytes, with 8 GiB of memory",
        keys=2_500_000,
        value_sizes=SMALL_VALUES,
        memory_bytes=8 * GIB,
        disk_bytes=12 * GIB,
        loaded_part=0.4,
        products=("etcd", "kvnode"),
    ),
}
QUARTERS = {"large_values": "three_members"}
"""For a store, the one whose members have a quarter of its data, and of its memory."""
