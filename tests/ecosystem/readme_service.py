"""Checks the service that each binding's README has as its example."""

import os
import signal

from kvnode import Client
from tests.support.servers.node import Node
from tests.support.servers.process import Server

LINK_LOCAL_ENDPOINT = "tcp://[fe80::1%25eth0]:2382"
COMMAND_VARIABLE = "EXAMPLE_COMMAND"
"""Passes the command of a built example to in_ipv6.py, as JSON."""


def assert_serves(node: Node, *command: str) -> None:
    """Runs a README's service twice. SIGTERM ends the first run, and a lost lease the second."""
    with Client(node.endpoint, timeout=60) as client:
        for revoked in False, True:
            client.put("shop/currency", "EUR")
            service = Server(list(command), lambda line: "shop/currency = EUR" in line)
            service.start()
            try:
                lease = client.get("services/shop/1").lease
                client.put("shop/currency", "CHF")
                service.wait_line("shop/currency = CHF")
                if revoked:
                    client.revoke(lease)
                else:
                    os.kill(service.pid, signal.SIGTERM)
                assert bool(service.wait_end()) == revoked, "\n".join(service.tail)
            finally:
                service.kill()
            assert client.get("services/shop/1") is None
