"""Runs a binding's example in a network with only IPv6. test_bindings.py builds it beforehand."""

import json
import os
from pathlib import Path

from tests.ecosystem.readme_service import COMMAND_VARIABLE, LINK_LOCAL_ENDPOINT, assert_serves
from tests.support.faults.local_addresses import add_addresses, remove_ipv4
from tests.support.servers.node import Node


def test_the_example(tmp_path: Path) -> None:
    add_addresses("fe80::1")
    node = Node(tmp_path, f"--listen-zmq-urls={LINK_LOCAL_ENDPOINT}", host="[fe80::1%25eth0]")
    node.endpoint = LINK_LOCAL_ENDPOINT
    remove_ipv4()
    with node:
        assert_serves(node, *json.loads(os.environ[COMMAND_VARIABLE]))
