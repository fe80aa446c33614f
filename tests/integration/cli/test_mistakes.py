"""The usual mistakes on the command line get an error message that says what to do."""

import getpass
import socket
import ssl
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from threading import Thread

import pytest

from kvnode.base.errors import UnavailableError
from kvnode.base.text import phrases
from kvnode.cli import wrong_port
from kvnode.cli.catalog import COMMANDS, load
from kvnode.cli.command_lookup import split
from kvnode.cli.fault import hint_for
from kvnode.cli.flags import Command
from kvnode.cli.passwords import ask_password
from tests.support.clients.commands import Run
from tests.support.paths import ROOT
from tests.support.servers.authority import Authority
from tests.support.servers.node import Node


@pytest.mark.parametrize(
    ("typed", "advice"),
    [
        ("gte a", "mean get?"),
        ("GET a", "mean get?"),
        ("help ptu", "mean put?"),
        ("set a b", "mean put?"),
        ("rm a", "mean del?"),
        ("lease ls", "mean list?"),
        ("member delete 1", "mean remove?"),
        ("member p2romote 1", "mean promote?"),
        ("get --prefx a", "--prefx; did you mean --prefix?"),
        ("get -prefix a", "mean --prefix?"),
        ("get -debug a", "mean --debug?"),
        ("get --keys_only a", "mean --keys-only?"),
        ("--endpoint h:1 get a", "mean --endpoints?"),
        ("put a -5", "put -- before"),
        ("get a -password=secret", "in -password; did you mean --password?"),
        ("get a --endpoints http://h:1/v3", "leave out any path"),
        ("get a --endpoints h:1;h:2", "with commas"),
        ("get a --password \udcff", "not valid UTF-8"),
        ("get a --endpoints etcd-0..svc:2379", "no valid host name"),
        ("snapshot save . --endpoints h:1", "Is a directory"),
        *(
            (f"{name} --endpoints ,", "no endpoint given")
            for name in ("endpoint health", "status", "defrag", "check datascale", "bench")
        ),
        *(
            (f"{name} /", "/ is not a regular file")
            for name in ("du --snapshot", "snapshot status", "snapshot restore")
        ),
        ("check datascale --endpoints tcp://h:1", "port of etcd's API"),
        ("import --lists " + "x" * 1025, f'argument "{"x" * 60}..." for'),
        ("register a h:1 --ttl 9s", "without a unit"),
        ("dev --nodes 9", "at most 7"),
        ("register \udcff h:1", "not valid UTF-8"),
        ("exec ls -l", "put -- before"),
        ("render / b --prefix p", "/ is not a file"),
        ("render a b --mode 999", "such as 0644"),
        ("check perf l --load xxl", "takes only flags"),
        ("backup --archive ftp://h/a", "s3://bucket"),
    ],
    ids=lambda text: ascii(text[:40]),
)
def test_advice(bare: Run, typed: str, advice: str) -> None:
    done = bare(*typed.split())
    assert done.status and advice in done.err


def test_files_that_are_missing_or_swapped(bare: Run, tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    first, other = authority.issue("one"), authority.issue("other")
    for flags, advice in (
        (f"--cacert {first.key}", f"CA certificates from {first.key}: not found in PEM"),
        (f"--cert {first.key} --key {first.cert}", "swapped"),
        (f"--cert {first.cert} --key {other.key}", "don't belong together"),
        (f"--key {first.key}", "needs its certificate: pass that as --cert"),
        (f"--cacert {tmp_path}", f"{tmp_path}: Is a directory"),
    ):
        for name in "get a", "defrag", f"backup --archive {tmp_path} --follow":
            done = bare(*name.split(), "--endpoints=127.0.0.1:1", *flags.split())
            assert done.status and advice in done.err


def test_a_busy_port_for_metrics(bare: Run, tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as busy:
        address = f"127.0.0.1:{busy.getsockname()[1]}"
        done = bare("backup", "--archive", str(tmp_path), "--follow", "--listen-metrics", address)
    assert f"can't listen on {address}: Address already in use" in done.err


@pytest.mark.parametrize("name", ["endpoint health", "bench put"])
def test_commands_that_wrap_the_error_keep_its_hint(
    bare: Run, node: Node, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setattr(wrong_port, "_SECONDS", 60)
    done = bare(*name.split(), f"--endpoints=https://{node.address}", "--command-timeout=200ms")
    assert done.status and f"use http://{node.address}" in done.err


def test_the_value_of_a_nodes_flag_is_no_command() -> None:
    assert split(["--name", "get"]) == ("serve", ["--name", "get"])


@pytest.mark.parametrize("name", COMMANDS)
def test_every_command_suggests_its_flags(bare: Run, name: str) -> None:
    found = load(name)
    for word, command in ({"": found} if isinstance(found, Command) else found).items():
        if flags := [*command.flags, *command.shared]:
            flag = flags[0].spellings[-1]
            assert f"did you mean {flag}?" in bare(name, *word.split(), flag + flag[-1]).err


@pytest.mark.parametrize("typed", ["get a --user alice", "user add alice"])
def test_a_password_without_a_terminal(typed: str) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "kvnode", *typed.split()],
        cwd=ROOT,
        input="",
        capture_output=True,
        text=True,
        timeout=120,
        start_new_session=True,
    )
    assert done.returncode == 128 and len(done.stderr.splitlines()) == 2
    assert "no terminal" in done.stderr


def test_a_password_from_a_pipe(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "input").write_bytes(b"secret \r\nvalue")
    monkeypatch.setattr("kvnode.cli.passwords.getpass", vars(getpass)["fallback_getpass"])
    with open(tmp_path / "input") as stdin:
        monkeypatch.setattr("sys.stdin", stdin)
        assert (ask_password("", ""), stdin.buffer.read()) == ("secret ", b"value")


@pytest.fixture
def tls_address(tmp_path: Path) -> Iterator[str]:
    """A port that answers each connection with a TLS handshake."""

    def serve() -> None:
        with suppress(OSError):
            while True:
                with listener.accept()[0] as connection, suppress(OSError):
                    context.wrap_socket(connection, server_side=True).close()

    files, context = Authority(tmp_path, "ca").issue("a"), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.cert, files.key)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        (thread := Thread(target=serve)).start()
        yield f"127.0.0.1:{listener.getsockname()[1]}"
        listener.shutdown(socket.SHUT_RDWR)
        thread.join()


def test_a_wrong_scheme(node: Node, tls_address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def hint(url: str) -> str:
        return hint_for(UnavailableError(f"no response from {url} in time; nothing was changed"))

    monkeypatch.setattr(wrong_port, "_SECONDS", 60)
    for used, address, right in (
        ("http", node.endpoint.removeprefix("tcp://"), "tcp"),
        ("https", node.address, "http"),
        ("tcp", node.address, "http"),
        ("http", tls_address, "https"),
    ):
        assert f"use {right}://{address}" in hint(f"{used}://{address}")
        assert "is the node up?" in hint(f"{right}://{address}")


def test_a_silent_cluster_gets_no_advice_to_start_a_new_node() -> None:
    error = UnavailableError("no response from http://127.0.0.1:1, http://127.0.0.1:2 in time")
    assert hint_for(error).startswith("a majority of the members must be up")


@pytest.mark.parametrize(
    ("reason", "advice"),
    [
        ("etcdserver: no leader", "a majority"),
        (phrases.SEES_NO_LEADER, "a majority"),
        (f"{phrases.HTTP_STATUS} 502", "a proxy"),
        (phrases.DNS_TIMEOUT, "host name"),
        (phrases.PLAIN_HANDSHAKE_FAILED, "--curve-key"),
        (phrases.NO_PROOF, "intercepts"),
    ],
)
def test_each_kind_of_outage_has_its_hint(reason: str, advice: str) -> None:
    assert advice in hint_for(UnavailableError(reason))


def test_a_failed_discovery_keeps_its_hint_if_the_cache_fails_too(
    bare: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvnode.net.srv.lookup", lambda *_: [])
    for cache in [], ["--cache", str(tmp_path / "missing")]:
        done = bare("exec", "--prefix=/a/", "--discovery-srv=a.example", *cache, "--", "true")
        assert "check the domain" in done.err
