"""Runs a test without and with CURVE."""

from pathlib import Path

import pytest

from tests.support.servers.curve_keys import CurveKeys


@pytest.fixture(params=["plain", "curve"])
def keys(request: pytest.FixtureRequest, tmp_path: Path) -> CurveKeys | None:
    return CurveKeys(tmp_path) if request.param == "curve" else None


@pytest.fixture
def flags(keys: CurveKeys | None) -> list[str]:
    """The flags of a node with one gateway, which accepts `keys`."""
    return ["--gateways=1", *(keys.flags if keys else ())]


@pytest.fixture
def options(keys: CurveKeys | None) -> dict[int, bytes]:
    """The options of a DEALER that has `keys`."""
    return keys.socket_options() if keys else {}
