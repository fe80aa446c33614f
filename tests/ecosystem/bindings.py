"""Runs the checks of a binding, which may be that of another version."""

import json
from collections.abc import Collection
from pathlib import Path

from kvnode.cli.main import run
from kvnode.conformance import cases
from tests.ecosystem import programs
from tests.support.servers.curve_keys import CurveKeys


def assert_conforms(*adapter: object, without: Collection[str] = ()) -> None:
    """Runs `kvnode conformance` on the adapter with this command line, except for some cases."""
    chosen = ",".join(name for name in cases.ALL if name not in without)
    assert run(["conformance", "--case", chosen, "--", *map(str, adapter)]) == 0


def run_javascript_tests(package: Path, endpoint: str, keys: CurveKeys) -> None:
    """Runs the package's own tests against an empty node that requires these keys."""
    curve = {
        "curveServerKey": keys.server_public.decode(),
        "curvePublicKey": keys.client_public.decode(),
        "curveSecretKey": keys.client_secret.decode(),
    }
    server = {"KVNODE_TEST_ENDPOINT": endpoint, "KVNODE_TEST_CURVE": json.dumps(curve)}
    programs.build(["node", "--test"], package, {**programs.ENV, **server})
