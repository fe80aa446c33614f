"""Gives addresses and host names to the network namespace that `netns.inside` has created."""

import os
from pathlib import Path

import pytest

from tests.support.faults.netns import INSIDE, run


def _change(*words: str) -> None:
    assert os.environ.get(INSIDE), "this test must be run through netns.inside"
    run(*words)


def add_addresses(*addresses: str) -> None:
    """Enables loopback, and adds the device eth0 with these addresses. It leads nowhere."""
    if any(":" in address for address in addresses) and not Path("/proc/net/if_inet6").exists():
        pytest.skip("this kernel has no IPv6")
    _change("ip", "link", "set", "lo", "up")
    _change("ip", "link", "add", "eth0", "up", "type", "veth", "peer", "name", "far")
    _change("ip", "link", "set", "far", "up")
    for address in addresses:
        words = (f"{address}/64", "nodad") if ":" in address else (f"{address}/24",)
        _change("ip", "addr", "add", *words, "dev", "eth0")


def remove_ipv4() -> None:
    """Removes 127.0.0.1. Choose the free ports first, because that needs this address."""
    _change("ip", "addr", "del", "127.0.0.1/8", "dev", "lo")


def name_hosts(folder: Path, *lines: str) -> None:
    """Replaces /etc/hosts in this mount namespace."""
    hosts = folder / "hosts"
    hosts.write_text("".join(f"{line}\n" for line in ("127.0.0.1 localhost", *lines)))
    _change("mount", "--bind", str(hosts), "/etc/hosts")
