"""Checks that kvnode accepts the same edge values and URL forms as etcd for every flag.

The tables are validated against etcd. It checks all flags before it listens, so it is given a port
that is in use and exits within milliseconds.
"""

import contextlib
import json
import re
import socket
import subprocess
from collections.abc import Callable, Iterator
from itertools import zip_longest
from pathlib import Path
from urllib.request import urlopen

import pytest

from kvnode.base.errors import ConfigError
from kvnode.config.loader import load_config
from tests.support.plugins.skips import need_programs
from tests.support.servers import etcd
from tests.support.servers.etcd import Etcd
from tests.support.servers.node import Node

NATURAL = ("0", "1", "0x10", "1_000", "010")
NUMBER = ("0", "-1", "1", "+0x10")
DURATION = ("0", "-1s", "1ns", "+1.5s", "0s", "1h1m")
SWITCH = ("t", "F", "TRUE", "False")
OFF = ("false", "0")
UNSET = ("",)
VALUES = {
    NATURAL: """snapshot-count max-txn-ops max-concurrent-streams max-snapshots max-wals bcrypt-cost
        auth-token-ttl bootstrap-defrag-threshold-megabytes snapshot-catchup-entries
        self-signed-cert-validity""",
    NUMBER: """compaction-batch-limit backend-batch-limit distributed-tracing-sampling-rate""",
    DURATION: """grpc-keepalive-min-time grpc-keepalive-interval grpc-keepalive-timeout
        watch-progress-notify-interval warning-unary-request-duration warning-apply-duration
        corrupt-check-time compaction-sleep-interval downgrade-check-time backend-batch-interval
        raft-read-timeout raft-write-timeout discovery-dial-timeout discovery-request-timeout
        discovery-keepalive-time discovery-keepalive-timeout""",
    SWITCH: """pre-vote strict-reconfig-check enable-grpc-gateway enable-pprof unsafe-no-fsync
        memory-mlock initial-election-tick-advance socket-reuse-port socket-reuse-address
        force-new-cluster discovery-insecure-transport discovery-insecure-skip-tls-verify
        peer-skip-client-san-verification""",
    OFF: """client-cert-auth peer-client-cert-auth auto-tls peer-auto-tls enable-log-rotation
        enable-distributed-tracing""",
    UNSET: """data-dir wal-dir initial-cluster-token host-whitelist auth-token feature-gates
        cert-file key-file client-cert-file client-key-file client-crl-file trusted-ca-file
        client-cert-allowed-hostname peer-cert-file peer-key-file peer-client-cert-file
        peer-client-key-file peer-crl-file peer-trusted-ca-file peer-cert-allowed-cn
        peer-cert-allowed-hostname tls-max-version log-rotation-config-json
        discovery-token discovery-cert discovery-key discovery-cacert
        discovery-user discovery-password discovery-srv discovery-srv-name
        distributed-tracing-address distributed-tracing-service-name
        distributed-tracing-instance-id""",
}
ACCEPTED: dict[str, tuple[str, ...]] = {
    **{flag: values for values, flags in VALUES.items() for flag in flags.split()},
    "quota-backend-bytes": (*NUMBER, "9223372036854775807"),
    "max-learners": ("0", "1", "0x10"),
    "max-request-bytes": ("1_000", "0x2000", "4294967296"),
    "heartbeat-interval": ("1", "0x1"),
    "election-timeout": ("5", "50_000"),
    "compact-hash-check-time": ("1ns", "1h"),
    "name": ("", "a b", "a/b", "ü"),
    "cors": ("*", "http://a:1,http://b:2"),
    "metrics": ("", "extensive", "other"),
    "tls-min-version": ("", "TLS1.2"),
    "cipher-suites": ("TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",),
    "logger": ("zap",),
    "log-level": ("", "WARN", "warning", "Error"),
    "log-format": ("", "json", "console"),
    "log-outputs": ("default", "stdout,stderr"),
    "auto-compaction-mode": ("revision", "periodic", "periodic"),
    "auto-compaction-retention": ("", "0", "1h30m"),
    "backend-bbolt-freelist-type": ("", "array", "other"),
    "v2-deprecation": ("write-only", "gone"),
    "discovery-fallback": ("exit",),
    "snapshot": ("true",),
    "cluster-active-size": ("3",),
    "initial-cluster-state": ("existing",),
    "initial-cluster": ("",),
    "initial-advertise-peer-urls": ("", "http://n1.example:0", "unix://peer.sock:0", "HTTP://a:1"),
    "advertise-client-urls": ("", "http://n1.example:0", "unix:///client.sock", "https://[::1]:1"),
    "listen-client-urls": (
        "", "http://0.0.0.0:0", "unix:///client.sock,unix://client.sock:0",
        "HTTP://[::]:1, http://[::]:1,http://localhost:2379",
    ),
    "listen-client-http-urls": ("", "http://[::1]:0", "unix:///client.sock"),
    "listen-metrics-urls": ("", "http://localhost:0", "unix:///metrics.sock"),
    "listen-peer-urls": ("http://localhost:0", "unix://peer.sock:0", "http://0.0.0.0:0"),
}  # fmt: skip
TOGETHER = [
    {flag: value for flag, value in zip(ACCEPTED, values, strict=True) if value is not None}
    for values in zip_longest(*ACCEPTED.values())
]
"""One flag set with the first value of every flag, one with the second, and so on."""

REFUSED = [
    "max-txn-ops=-1", "snapshot-count=-1", "max-concurrent-streams=4294967296",
    "quota-backend-bytes=9223372036854775808", "heartbeat-interval=0", "election-timeout=0",
    "election-timeout=50001", "grpc-keepalive-timeout=5", "pre-vote=maybe",
    "auto-compaction-mode=other", "initial-cluster-state=other", "log-format=other",
    "feature-gates=AllBeta=on", "tls-min-version=TLS1.1", "listen-client-urls=http://127.0.0.1",
    "listen-client-urls=http://:2379", "listen-client-urls=http://127.0.0.1:1/path",
    "listen-client-urls=tcp://127.0.0.1:1", "advertise-client-urls=http://:2379",
]  # fmt: skip


def arguments(flags: dict[str, str], busy_url: str) -> list[str]:
    peers = ",".join(filter(None, (flags.get("listen-peer-urls"), busy_url)))
    return [f"--{flag}={value}" for flag, value in (flags | {"listen-peer-urls": peers}).items()]


@pytest.fixture
def busy_url() -> Iterator[str]:
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        sock.listen()
        yield f"http://127.0.0.1:{sock.getsockname()[1]}"


@pytest.fixture
def run_etcd(tmp_path: Path) -> Callable[..., str]:
    """A function that runs etcd with the given flags until it exits and returns its output."""

    def run(*flags: str) -> str:
        done = subprocess.run(
            [etcd.require("etcd"), *flags], cwd=tmp_path, capture_output=True, text=True, timeout=60
        )
        return done.stdout + done.stderr

    return run


def test_every_flag_is_in_the_table(run_etcd: Callable[..., str]) -> None:
    flags = set(re.findall(r"^ +--([a-z0-9-]+)", run_etcd("--help"), re.MULTILINE))
    assert len(flags) > 100
    # The help still lists two flags for a discovery protocol that etcd has removed.
    left = {"discovery", "discovery-proxy", "discovery-endpoints"}
    assert flags - set(ACCEPTED) == left


@pytest.mark.parametrize("flags", TOGETHER, ids=range(len(TOGETHER)))
def test_kvnode_accepts_what_etcd_accepts(
    flags: dict[str, str], busy_url: str, run_etcd: Callable[..., str]
) -> None:
    words = arguments(flags, busy_url)
    if etcd.find("etcd"):
        output = run_etcd(*words)
        assert "address already in use" in output, output[-2000:]
    load_config(words, {})


def test_kvnode_refuses_what_etcd_refuses(busy_url: str, run_etcd: Callable[..., str]) -> None:
    for flag in REFUSED:
        words = [f"--{flag}", f"--listen-peer-urls={busy_url}"]
        if flag.startswith("listen-client-urls"):
            words.append("--advertise-client-urls=http://127.0.0.1:1")
        if etcd.find("etcd"):
            assert "address already in use" not in run_etcd(*words), flag
        with pytest.raises(ConfigError):
            load_config(words, {})


@pytest.fixture(params=[Etcd, Node], ids=["etcd", "kvnode"])
def start(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Callable[..., Etcd | Node]]:
    """Starts a server in the folder `tmp_path`, so that paths in its flags are short."""
    if request.param is Etcd:
        etcd.require("etcd")
    with contextlib.ExitStack() as stack:

        def begin(*flags: str) -> Etcd | Node:
            server = request.param(tmp_path / "data", *flags)
            server.argv[:0] = ["env", f"--chdir={tmp_path}"]
            stack.enter_context(server)
            return server

        yield begin


def run(folder: Path, *words: str | Path) -> str:
    return subprocess.run(
        words, cwd=folder, check=True, capture_output=True, text=True, timeout=30
    ).stdout


def test_both_serve_with_minimal_flag_values(
    start: Callable[..., Etcd | Node], tmp_path: Path
) -> None:
    # etcd's help says that an empty --host-whitelist allows all hosts, but it allows none.
    given = ("name", "data-dir", "initial-", "advertise-", "listen-client", "host-whitelist")
    least = {flag: value for flag, value in TOGETHER[0].items() if not flag.startswith(given)}
    server = start(*(f"--{flag}={value}" for flag, value in least.items()))
    with urlopen(f"http://{server.address}/health", timeout=30) as response:
        assert json.load(response) == {"health": "true", "reason": ""}


def test_both_serve_on_sockets_and_free_ports(
    start: Callable[..., Etcd | Node], tmp_path: Path
) -> None:
    """This is how the integration tests of Kubernetes and controller-runtime start etcd."""
    need_programs("curl", "openssl")
    run(
        tmp_path, "openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt",
        "ec_paramgen_curve:prime256v1", "-nodes", "-subj", "/CN=x", "-keyout", "key.pem",
        "-out", "cert.pem",
    )  # fmt: skip
    start(
        "--listen-client-urls=unix://client.sock:0,unixs:///" + str(tmp_path / "tls.sock"),
        "--cert-file=cert.pem", "--key-file=key.pem",
        "--advertise-client-urls=unix://client.sock:0", "--listen-metrics-urls=unix://metrics.sock",
        "--listen-peer-urls=http://localhost:0", "--unsafe-no-fsync",
    )  # fmt: skip
    for path, url in (
        ("client.sock:0", "http://x"), ("metrics.sock", "http://x"), ("tls.sock", "https://x"),
    ):  # fmt: skip
        assert '"true"' in run(tmp_path, "curl", "-sk", "--unix-socket", path, f"{url}/health")
    if etcdctl := etcd.find("etcdctl"):
        run(tmp_path, etcdctl, "--endpoints=unix://client.sock:0", "put", "a", "b")
        assert run(tmp_path, etcdctl, "--endpoints=unix://client.sock:0", "get", "a") == "a\nb\n"
