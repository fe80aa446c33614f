"""The HTTP application is loaded in the background, while clients are already connecting."""

import asyncio
from unittest.mock import Mock

import pytest

from kvnode.server.gateway.http.server import HttpServer


def test_a_failed_import_is_logged_and_does_not_end_the_gateway(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(
        HttpServer, "_import_application", Mock(side_effect=ImportError("a library"))
    )

    async def load() -> object:
        return await HttpServer(Mock()).app

    assert asyncio.run(load()) is None
    assert "HTTP and JSON are unavailable" in caplog.text
