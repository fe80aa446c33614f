"""Measures a node's memory while four watches with stamps get a large delete with a long message.

Run `python -m bench.features.stamp_memory`. It prints a table in Markdown, with a new node for each
row.
"""

from __future__ import annotations

import argparse
import re
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

from kvnode import Client
from kvnode.base.codes import Kind
from kvnode.base.limits import MESSAGE_BYTES_MAX
from tests.support.clients.binding import Binding, watch
from tests.support.servers.node import Node

WATCHES = 4


def peak_mib(pid: int) -> int:
    return int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) >> 10


def measure(node: Node, key_count: int, stamps: bool) -> tuple[int, int]:
    """Returns the bytes that one watch gets, and the gateway's peak memory in MiB."""
    keys = [b"k/%06d" % number for number in range(key_count)]
    with Client(node.endpoint, timeout=60) as client:
        client.publish(dict.fromkeys(keys, b""))
        with closing(Binding(node.endpoint)) as binding:
            binding.hello()
            for number in range(WATCHES):
                # Their ranges differ, so that they share no response.
                request = watch(b"k/", b"l%d" % number, stamps=stamps)
                binding.stream(number, Kind.WATCH, request, window=1 << 30)
                binding.message(number)
            client.publish({}, deletes=keys, message="m" * MESSAGE_BYTES_MAX)
            size = max(len(binding.message(number).body) for number in range(WATCHES))
    gateways = [pid for role, pid in node.process_ids().items() if role.startswith("gateway")]
    return size, max(map(peak_mib, gateways))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=100_000)
    key_count = parser.parse_args().keys
    print("| stamps | bytes for one watch | peak of the gateway, MiB |\n|---|---|---|")
    for stamps in False, True:
        with TemporaryDirectory() as folder, Node(Path(folder) / "data") as node:
            size, peak = measure(node, key_count, stamps)
        print(f"| {'yes' if stamps else 'no'} | {size:,} | {peak} |")


if __name__ == "__main__":
    main()
