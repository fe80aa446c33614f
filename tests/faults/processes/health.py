"""Reads a node's metrics and health pages."""

import re

from tests.support.clients.http_requests import ask
from tests.support.servers.node import Node


def metric(node: Node, series: str) -> float:
    page = ask(node.port, "GET", "/metrics")[1].decode()
    return float(re.findall(rf"(?m)^{re.escape(series)} (\S+)$", page)[0])


def is_blamed(node: Node, title: str, page: str = "/livez") -> bool:
    status, text = ask(node.port, "GET", page)
    return status == 503 and f"the process {title} has made no progress" in text.decode()


def is_live(node: Node) -> bool:
    return ask(node.port, "GET", "/livez")[0] == 200
