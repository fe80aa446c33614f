"""The wide comparison has a row for everything that a node serves."""

from __future__ import annotations

from unittest.mock import Mock

from bench.wide.dataset import Dataset
from bench.wide.server import rows
from bench.wide.server.connection import rpc_named
from kvnode.api.http.application import Application
from kvnode.api.rpc_table import RPCS

DATA = Dataset(seed=0, keys=1000)


def test_every_rpc_has_a_row() -> None:
    measured = {rpc_named(rpc).path for each in rows.operations(DATA) for rpc in each.rpcs}
    assert measured == set(RPCS)


def test_every_page_has_a_row() -> None:
    site = Mock(config=Mock(enable_grpc_gateway=False))
    assert set(rows.PAGES | rows.SINGLE_CHECKS) == set(Application(site).pages)
