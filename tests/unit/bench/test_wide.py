"""The wide comparison has a row for everything that a node serves, and a table."""

from unittest.mock import Mock

from bench.harness.rows import Row
from bench.sections import page_sections
from bench.wide.dataset import Dataset
from bench.wide.server import rows
from bench.wide.server.connection import rpc_named
from kvnode.server.gateway.handlers.rpc_table import RPCS
from kvnode.server.gateway.http.application import Application
from tests.support.config import load

DATA = Dataset(seed=0, keys=1000)


def test_every_rpc_has_a_row() -> None:
    measured = {rpc_named(rpc).path for each in rows.operations(DATA) for rpc in each.rpcs}
    assert measured == set(RPCS)


def test_every_page_has_a_row() -> None:
    site = Mock(config=load("--enable-grpc-gateway=false").config)
    assert set(rows.PAGES | rows.SINGLE_CHECKS) == set(Application(site).pages)


def test_the_page_has_the_medians_and_the_worst_row_of_each_cause() -> None:
    def row(group: str, name: str, ratio: float) -> Row:
        return Row(f"{name}: CPU time", "µs", [10], [10 * ratio], group=group, conditions=group)

    measured = [
        row("wide", "gRPC: get, 1 client", 0.5),
        row("wide", "gRPC: put, 1 client", 1.5),
        row("wide", "gRPC: put and delete, 1 client", 2),
        row("wide_secure", "gRPC: get, 1 client", 1),
    ]
    table = page_sections({(each.group, each.name): each for each in measured})["wide"]
    assert table.splitlines()[2:] == [
        "| gRPC: median [range] | 3 | 1.5 [0.5-2] | 1 |  | 1, 2 |",
        "| **Behind**, at worst | 2 | 2.00 (gRPC: put and delete, 1 client) | - "
        "| a single write passes through three processes | 1 |",
    ]
