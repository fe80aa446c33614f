"""A security setting that can't take effect is an error, and no message shows a password."""

import asyncio
from itertools import combinations, product
from pathlib import Path

import pytest

from kvnode.base.errors import CallerError
from kvnode.cli.fault import EXIT_ARGS
from kvnode.cli.main import run
from kvnode.client.async_client import AsyncClient
from kvnode.client.client import Client
from kvnode.client.credentials import CredentialCache, Credentials
from kvnode.client.links.link import OutageLog
from kvnode.client.recipes.health_checks import HealthCheck
from tests.support.servers.authority import Authority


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


@pytest.mark.parametrize(
    ("url", "given", "needed"),
    [
        ("a:1", "password", "user"),
        ("al:secret@a:1", "password", "user"),
        ("127.0.0.1:1", "key", "cert"),
        ("tcp://a:1", "curve_server_key", "curve_key"),
        ("tcp://a:1", "curve_key", "curve_server_key"),
    ],
)
def test_python_names_the_argument_and_a_command_the_flag(
    url: str, given: str, needed: str, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    key = tmp_path / "key"
    key.write_text("0" * 40)
    key.chmod(0o600)
    settings = {given: str(key)}
    if given in Credentials._fields:
        settings = {"credentials": Credentials(**settings)}
    with (
        pytest.raises(CallerError, match=f"`{needed}`") as raised,
        Client(url, **settings) as client,
    ):
        client.get("a")
    assert "--" not in str(raised.value)
    for command in "get a", "endpoint health", "endpoint status":
        assert run([*command.split(), "--endpoints", url, f"--{given.replace('_', '-')}={key}"])
        assert f"--{needed.replace('_', '-')}" in capfd.readouterr().err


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


def test_a_half_written_pair_leaves_the_previous_context(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    authority = Authority(tmp_path)
    old, new = authority.issue("old"), authority.issue("new")
    files = Credentials(str(authority.root.cert), str(old.cert), str(old.key))
    cache = CredentialCache(files, files.context)
    first = cache.current()
    assert cache.current() is first
    new.cert.replace(old.cert)
    assert cache.current() is cache.current() is first
    assert caplog.text.count("don't belong together") == 1
    old.key.unlink()
    assert cache.current() is first
    with pytest.raises(CallerError, match="No such file"):
        CredentialCache(files, files.context).current()
    new.key.replace(old.key)
    second = cache.current()
    Authority(tmp_path)  # replaces the CA
    assert first is not second is not cache.current()


def test_a_curve_key_is_read_again(tmp_path: Path) -> None:
    files = Credentials(curve_key=str(tmp_path / "key"), curve_server_key="s" * 40)
    cache = CredentialCache(files, files.curve_keys)
    for written, used in ("a" * 40, "a"), ("b" * 20, "a"), ("b" * 40, "b"):
        (tmp_path / "key").write_text(written)
        assert cache.current() == (used * 40, "s" * 40)


def test_a_rejected_certificate_is_logged_beside_a_member_that_is_down(
    caplog: pytest.LogCaptureFixture,
) -> None:
    outage = OutageLog()
    for second in range(20):
        outage.on_failure("https://a:1: " + ("refused" if second < 10 else "certificate expired"))
        outage.on_failure(f"https://b:1: silent for {second} s")
        outage.on_failed_round(second, address_count=2)
    assert ["expired" in line for line in caplog.messages] == [False, True]
