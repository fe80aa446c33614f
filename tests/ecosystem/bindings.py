"""Runs the checks of a binding, which may be that of another version."""

import json
from pathlib import Path

from kvnode.cli.main import run
from tests.ecosystem import programs
from tests.support.servers.curve_keys import CurveKeys


def assert_conforms(*adapter: object) -> None:
    """Runs `kvnode conformance` on the adapter with this command line."""
    assert run(["conformance", "--", *map(str, adapter)]) == 0


def run_javascript_tests(package: Path, endpoint: str, keys: CurveKeys) -> None:
    """Runs the package's own tests against an empty node that requires these keys."""
    curve = {
        "curveServerKey": keys.server_public.decode(),
        "curvePublicKey": keys.client_public.decode(),
        "curveSecretKey": keys.client_secret.decode(),
    }
    server = {"KVNODE_TEST_ENDPOINT": endpoint, "KVNODE_TEST_CURVE": json.dumps(curve)}
    programs.build(["node", "--test"], package, {**programs.ENV, **server})
