"""The startup banner, whose commands must work when they are pasted into a shell."""

import os
import shutil
import sys
from pathlib import Path
from typing import Any

import pytest

from kvnode.config.node_config import Config
from kvnode.server.supervisor import banner


@pytest.fixture
def script(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Creates a `kvnode` script next to a fake `sys.executable`."""
    place = tmp_path / "tree" / ".venv" / "bin" / "kvnode"
    place.parent.mkdir(parents=True)
    place.write_text("#!/bin/sh\n")
    place.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(place.parent / "python"))
    monkeypatch.chdir(tmp_path / "tree")
    return place


def test_the_bare_command_is_shown_only_if_path_resolves_to_this_script(
    script: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", os.defpath)
    assert banner.command() == ".venv/bin/kvnode"
    other = tmp_path / "other"
    other.mkdir()
    shutil.copy(script, other / "kvnode")
    monkeypatch.setenv("PATH", str(other))
    assert banner.command() == ".venv/bin/kvnode"
    monkeypatch.setenv("PATH", str(script.parent))
    assert banner.command() == "kvnode"
    monkeypatch.setenv("PATH", os.defpath)
    monkeypatch.chdir(other)
    assert banner.command() == str(script)


def test_without_a_script_the_module_is_run(script: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    script.unlink()
    assert banner.command() == f"{sys.executable} -m kvnode"


@pytest.mark.parametrize(
    ("listen", "endpoint"),
    [
        ("tcp://127.0.0.1:2382", "tcp://127.0.0.1:2382"),
        ("tcp://0.0.0.0:2382", "tcp://127.0.0.1:2382"),
        ("tcp://[::]:2582", "tcp://[::1]:2582"),
        ("tcp://10.0.0.7:2382", "tcp://10.0.0.7:2382"),
    ],
)
def test_endpoint_to_paste(listen: str, endpoint: str) -> None:
    assert banner.reachable(listen) == endpoint


@pytest.mark.parametrize(
    ("listeners", "expected"),
    [
        (["tcp://127.0.0.1:2382", "tcp://[::1]:2382"], "from this machine only"),
        (["tcp://127.0.0.1:2382", "tcp://0.0.0.0:2383"], "NO TLS, NO AUTHENTICATION"),
        (["tcp://127.0.0.1.example:2382"], "NO TLS, NO AUTHENTICATION"),
        (["tcp://127.0.0.1:2382"], "etcd API   http://localhost:2379"),
    ],
)
def test_exposed_listeners_get_a_prominent_warning(
    listeners: list[str], expected: str, capsys: pytest.CaptureFixture[str]
) -> None:
    config = Config(name="m1", log_format="text")
    banner.announce(config, 0xA, 0xB, "/tmp/data", listeners, 0.1, False)
    shown = capsys.readouterr().out
    assert shown.endswith("\nready to serve client requests\n")
    assert expected in shown and "m1 a, cluster b" in shown


@pytest.mark.parametrize(
    ("client", "zmq", "expected"),
    [
        ("http://127.0.0.1:1", "tcp://127.0.0.1:2", "no authentication: reachable from this"),
        ("http://10.0.0.1:1", "tcp://127.0.0.1:2", "NO TLS, NO AUTHENTICATION"),
        ("https://10.0.0.1:1", "tcp://127.0.0.1:2", "TLS, but NO AUTHENTICATION"),
        ("https://10.0.0.1:1", "tcp://10.0.0.1:2", "NO TLS, NO AUTHENTICATION"),
    ],
)
def test_security_counts_every_listener(client: str, zmq: str, expected: str) -> None:
    assert banner.security(Config(listen_client_urls=(client,)), [zmq], False).startswith(expected)


@pytest.mark.parametrize(
    ("flags", "zmq", "expected"),
    [
        ({"client_cert_auth": True, "zmq_key_file": "/k"}, "tcp://0.0.0.0:2", "clients need a"),
        ({"trusted_ca_file": "/c"}, "tcp://127.0.0.1:2", "no authentication on tcp://127.0.0.1:2,"),
        ({"zmq_key_file": "/k"}, "tcp://0.0.0.0:2", "TLS, but NO AUTHENTICATION"),
        ({"client_cert_auth": True}, "tcp://0.0.0.0:2", "NO TLS, NO AUTHENTICATION"),
    ],
)
def test_security_with_certs_and_keys(flags: dict[str, Any], zmq: str, expected: str) -> None:
    config = Config(listen_client_urls=("https://10.0.0.1:1",), **flags)
    assert banner.security(config, [zmq], False).startswith(expected)


@pytest.mark.parametrize(
    ("client", "zmq", "expected"),
    [
        ("http://127.0.0.1:1", "tcp://127.0.0.1:2", "clients log in as users"),
        ("https://10.0.0.1:1", "tcp://127.0.0.1:2", "clients log in as users"),
        (
            "https://10.0.0.1:1",
            "tcp://10.0.0.1:2",
            "clients log in as users, but NO TLS on tcp://10.0.0.1:2",
        ),
    ],
)
def test_security_with_users(client: str, zmq: str, expected: str) -> None:
    assert banner.security(Config(listen_client_urls=(client,)), [zmq], True) == expected


def test_a_native_port_that_bypasses_certificates_is_reported(
    caplog: pytest.LogCaptureFixture,
) -> None:
    config = Config(listen_client_urls=("https://127.0.0.1:1",), client_cert_auth=True)
    native = ["tcp://127.0.0.1:4"]
    banner.announce(config, 0xA, 0xB, "/tmp/data", native, 0.1, False)
    assert native[0] in caplog.text and "--zmq-key-file" in caplog.text
    assert native[0] in banner.security(config, native, False)
    assert not banner.native_port_warning(config, native, True)


@pytest.mark.parametrize(
    ("url", "ca", "warns"),
    [
        ("http://127.0.0.1:2", "", False),
        ("https://0.0.0.0:2", "ca.crt", False),
        ("http://0.0.0.0:2", "", True),
        ("http://10.0.0.1:2", "ca.crt", True),
        ("https://10.0.0.1:2", "", True),
    ],
)
def test_a_peer_port_that_needs_no_certificate_is_reported(
    caplog: pytest.LogCaptureFixture, url: str, ca: str, warns: bool
) -> None:
    config = Config(listen_peer_urls=(url,), peer_trusted_ca_file=ca)
    banner.announce(config, 0xA, 0xB, "/tmp/data", [], 0.1, True)
    assert (f"whoever reaches {url} can act as a member" in caplog.text) == warns


def test_the_number_of_gateways_is_announced_with_its_reason(
    capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "supervisor")
    for log_format in "text", "json":
        config = Config(log_format=log_format, gateways=3, gateways_reason="why")
        banner.announce(config, 0xA, 0xB, "/tmp/data", [], 0.1, False)
    assert "gateways   3 (why)" in capsys.readouterr().out
    fields = vars(caplog.records[-1])["fields"]
    assert (fields["gateways"], fields["gateways-reason"]) == (3, "why")
