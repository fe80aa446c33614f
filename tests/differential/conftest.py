"""Runs the comparisons with and without TLS, because etcd has another HTTP/2 server for each."""

import pytest

from tests.support.servers.authority import Authority
from tests.support.servers.client_tls import ClientTls


@pytest.fixture(scope="module", params=["plain", pytest.param("tls", marks=pytest.mark.slow)])
def tls(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> ClientTls:
    return ClientTls(Authority(tmp_path_factory.mktemp("tls")) if request.param == "tls" else None)
