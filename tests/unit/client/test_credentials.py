"""A security setting that can't take effect is an error, and no message shows a password."""

from __future__ import annotations

import asyncio
from itertools import combinations, product

import pytest

from kvnode.base.errors import CallerError
from kvnode.cli.fault import EXIT_ARGS
from kvnode.cli.main import run
from kvnode.client.async_client import AsyncClient
from kvnode.client.credentials import Credentials
from kvnode.client.recipes.health_checks import HealthCheck


def test_no_setting_is_accepted_with_an_endpoint_in_plain_text() -> None:
    plain = "http://a:1", "https://a:1,http://b:1", "tcp://a:1"
    for url, size in product(plain, range(1, 7)):
        for names in combinations(Credentials._fields, size):
            values = {name: True if name == "insecure" else "x" for name in names}
            with pytest.raises(CallerError):
                AsyncClient(url, credentials=Credentials(**values))


@pytest.mark.parametrize(
    "command",
    [
        "get a --endpoints tcp://a:1 --cacert ca",
        "get a --endpoints tcp://a:1 --curve-server-key k",
        "get a --endpoints a:1,http://b:1 --cert c",
        "get a --endpoints https://a:1 --curve-key k",
        "get a --endpoints http://a:1 --insecure-transport=false",
        "get a --password p",
        "get a --endpoints tcp://a:1 --insecure-transport=false",
        "get a --user a:b --token t",
        "get a --cacert ca --insecure-skip-tls-verify",
        "make-mirror tcp://a:1 --dest-cacert ca",
        "diff --prefix /a/ --source-endpoints tcp://a:1 --source-cacert ca",
        "endpoint health --endpoints tcp://a:1 --cacert ca",
        "bench --endpoints tcp://a:1 --cacert ca",
    ],
)
def test_a_flag_without_effect_is_refused(command: str, capfd: pytest.CaptureFixture[str]) -> None:
    assert run(command.split()) != 0
    assert "no effect" in capfd.readouterr().err


@pytest.mark.parametrize("name", ["ETCDCTL_CACERT", "KVNODE_CERT", "KVNODE_CURVE_SERVER_KEY"])
@pytest.mark.parametrize("url", ["tcp://a:1", "http://a:1"])
def test_a_variable_counts_too(name: str, url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(name, "x")
    assert run(["get", "a", "--endpoints", url]) == EXIT_ARGS


@pytest.mark.parametrize(
    "command",
    [
        "register a b:1 --check http://u:s3cret@h/",
        "register a b:1 --check http://u:s3cret/x@h/",
        "backup list --archive s3://u:s3cret@h/",
        "backup list --archive ftp://u:s3cret@h/",
        "endpoint health --endpoints u:s3cret@h:1 -w json",
        "defrag --endpoints http://u:s3cret@h:1",
        "get a --command-timeout http://u:s3cret@h",
    ],
)
def test_no_error_shows_the_password_in_a_url(
    command: str, capfd: pytest.CaptureFixture[str]
) -> None:
    assert run(command.split()) == EXIT_ARGS
    assert "s3cret" not in "".join(capfd.readouterr())


def test_the_output_of_a_check_shows_no_password() -> None:
    check = HealthCheck("echo cannot reach redis://:s3c@ret@host/0; false", 60)
    assert asyncio.run(check.run()).endswith("redis://:***@host/0")
