"""The HTTP application is loaded in the background, while clients are already connecting."""

from __future__ import annotations

import asyncio
import errno
from unittest.mock import Mock

import pytest

from kvnode.api.http import application
from kvnode.api.http.server import HttpServer


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (OSError(errno.EMFILE, "Too many open files"), "loaded"),
        (ImportError("a.so: cannot open shared object file: Too many open files"), "loaded"),
        (ImportError("No module named 'h11'"), None),
    ],
)
def test_only_a_lack_of_descriptors_is_retried(
    monkeypatch: pytest.MonkeyPatch, error: Exception, expected: str | None
) -> None:
    monkeypatch.setattr(application, "Application", Mock(side_effect=[error, "loaded"]))

    async def load() -> object:
        return await HttpServer(Mock()).app

    assert asyncio.run(load()) == expected
