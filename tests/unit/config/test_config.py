"""Configuration: the option table, the precedence of sources, and errors for invalid values."""

import json
import re
from pathlib import Path

import pytest

from kvnode.base.connections.ports import (
    default_zmq_url,
    parse_url,
    reachable_zmq_urls,
    zmq_endpoint,
)
from kvnode.base.errors import ConfigError
from kvnode.base.text.durations import parse_duration
from kvnode.config import etcd_flags
from kvnode.config.loader import flags_help, parse_flags
from kvnode.config.option_parsers import parse_size
from kvnode.config.options import OPTIONS
from tests.support.config import load


def test_precedence() -> None:
    loaded = load(
        "--name",
        "flag",
        KVNODE_NAME="kv",
        ETCD_NAME="etcd",
        KVNODE_MAX_TXN_OPS="8",
        ETCD_MAX_TXN_OPS="9",
        ETCD_LOG_LEVEL="warn",
    )
    config, origin = loaded.config, loaded.origin
    assert (config.name, origin["name"]) == ("flag", "flag --name")
    assert (config.max_txn_ops, origin["max-txn-ops"]) == (8, "variable KVNODE_MAX_TXN_OPS")
    assert (config.log_level, origin["log-level"]) == ("warn", "variable ETCD_LOG_LEVEL")
    assert (config.data_dir, origin["data-dir"]) == ("flag.kvnode", "default, derived")
    assert "variable ETCD_NAME is not used: flag --name wins" in loaded.warnings
    assert (
        "variable ETCD_MAX_TXN_OPS is not used: variable KVNODE_MAX_TXN_OPS wins" in loaded.warnings
    )


def test_a_config_file_replaces_etcd_variables(tmp_path: Path) -> None:
    """This matches etcd. Debian's unit sets ETCD_NAME even when a config file is used."""
    file = tmp_path / "conf.yaml"
    file.write_text("name: file\nmax-txn-ops: 7\ngateways: 2\ntls-min-version: TLS1.3\n")
    loaded = load(
        "--tls-min-version=TLS1.2",
        KVNODE_MAX_TXN_OPS="8",
        ETCD_CONFIG_FILE=str(file),
        ETCD_NAME="etcd",
        ETCD_LOG_LEVEL="warn",
    )
    config, origin = loaded.config, loaded.origin
    assert (config.tls_min_version, config.max_txn_ops, config.log_level) == ("TLS1.2", 8, "info")
    assert (config.name, origin["name"]) == ("file", f"file {file}")
    assert (config.gateways, origin["pre-vote"]) == (2, "default")
    assert loaded.warnings == [
        "variable ETCD_LOG_LEVEL, variable ETCD_NAME: not used, --config-file is read instead"
    ]


def test_every_option_can_be_set_from_every_source(tmp_path: Path) -> None:
    """Each option accepts its own default from a flag, a variable, YAML and TOML."""
    for name in OPTIONS:
        shown = dict((n, v) for n, v, _ in load().rows())[name]
        if not shown:
            continue
        want = getattr(load(f"--{name}={shown}").config, name.replace("-", "_"))
        variable = {"KVNODE_" + name.upper().replace("-", "_"): shown}
        yaml, toml = tmp_path / "c.yaml", tmp_path / "c.toml"
        yaml.write_text(json.dumps({name: shown}))
        toml.write_text(f"{name} = {json.dumps(shown)}")
        for loaded in (
            load(f"-{name}", shown) if shown not in ("true", "false") else load(f"-{name}={shown}"),
            load(**variable),
            load(f"--config-file={yaml}"),
            load(f"--config-file={toml}"),
        ):
            assert getattr(loaded.config, name.replace("-", "_")) == want, name
            assert loaded.origin[name] not in ("default", "default, derived")


def test_snapshot_rate_limits() -> None:
    loaded = load("--snapshot-send-rate-bytes=1MiB", KVNODE_SNAPSHOT_COPY_RATE_BYTES="0")
    assert loaded.config.snapshot_send_rate_bytes == 1 << 20
    assert loaded.config.snapshot_copy_rate_bytes == 0
    rows = {name: (shown, origin) for name, shown, origin in loaded.rows()}
    assert rows["snapshot-send-rate-bytes"] == (str(1 << 20), "flag --snapshot-send-rate-bytes")
    assert rows["snapshot-copy-rate-bytes"] == ("0", "variable KVNODE_SNAPSHOT_COPY_RATE_BYTES")
    with pytest.raises(ConfigError, match=r"0 \(no limit\) or at least 64KiB"):
        load("--snapshot-copy-rate-bytes", "4KiB")


@pytest.mark.parametrize(
    ("client", "zmq"),
    [
        ("http://localhost:2379", "tcp://127.0.0.1:2382"),
        ("http://0.0.0.0:12379", "tcp://127.0.0.1:12382"),
        ("http://[::1]:2379", "tcp://[::1]:2382"),
        ("http://10.1.2.3:2379,http://127.0.0.1:5", "tcp://127.0.0.1:2382"),
        ("https://10.1.2.3:2379", "tcp://127.0.0.1:2382"),
    ],
)
def test_default_zmq_listener(client: str, zmq: str) -> None:
    tls = ["--cert-file=/c", "--key-file=/k"]
    config = load("--listen-client-urls", client, *tls).config
    assert config.listen_zmq_urls == (zmq,)
    assert not config.listen_zmq_explicit
    explicit = load("--listen-client-urls", client, *tls, "--listen-zmq-urls", zmq).config
    assert explicit.listen_zmq_urls == (zmq,) and explicit.listen_zmq_explicit


def test_derived_defaults() -> None:
    config = load("--name=n1", "--initial-advertise-peer-urls=http://10.0.0.1:2380").config
    assert config.initial_cluster == "n1=http://10.0.0.1:2380"
    assert config.cluster_members() == {"n1": ["http://10.0.0.1:2380"]}
    assert config.advertise_client_urls == config.listen_client_urls
    assert load("--quota-backend-bytes=0").config.quota_backend_bytes == 2 << 30


@pytest.mark.parametrize(
    ("flags", "text"),
    [
        (["--nam=x"], "unknown flag --nam; did you mean --name"),
        (["--listen-zmq-url=x"], "did you mean --listen-zmq-urls"),
        (["--zzz"], "unknown flag --zzz$"),
        (["extra"], '"extra" is not a flag'),
        (["--name"], "--name needs a value"),
        (["--name=a,b"], "must have no comma"),
        (["--name= a"], "no space around it"),
        (["--max-txn-ops=many"], '--max-txn-ops "many": must be an integer'),
        (["--max-txn-ops=-1"], "must be 0 or more"),
        (["--max-request-bytes=-1"], "must be at least 0"),
        (["--max-request-bytes=1XB"], "such as 64MiB"),
        (["--flush-interval=1"], "such as 300ms"),
        (["--pre-vote=maybe"], "true or false"),
        (["--log-level=loud"], "must be debug"),
        (["--listen-client-urls=localhost:2379"], "must begin with http://"),
        (["--listen-client-urls=https://localhost:2379"], "set --cert-file and --key-file"),
        (["--listen-client-urls=https://h:1", "--cert-file=/x"], "set --cert-file and --key-file"),
        (["--listen-metrics-urls=https://localhost:2381"], "set --cert-file and --key-file"),
        (["--tls-min-version=TLS1.3", "--tls-max-version=TLS1.2"], "is below"),
        (["--tls-min-version=TLS1.0"], "must be TLS1.2 or TLS1.3"),
        (["--cipher-suites=RC4"], "not a supported cipher suite"),
        (
            ["--cipher-suites=TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", "--tls-min-version=TLS1.3"],
            "leave it out",
        ),
        (["--logger=capnslog"], "must be zap"),
        (["--max-concurrent-streams=4294967296"], "must be from 0"),
        (["--grpc-keepalive-interval=5"], "such as 300ms"),
        (["--session-window=64"], "unknown flag --session-window"),
        (["--listen-peer-urls=https://h:2380"], "set --peer-cert-file and --peer-key-file"),
        (["--listen-client-urls=http://h"], "has no port"),
        (["--listen-client-urls=http://h:99999"], "has no port"),
        (["--listen-client-urls=http://:1"], "has no host"),
        (["--listen-client-urls=http://h:1/x"], "nothing more"),
        (["--listen-client-urls=http://h:65535"], "set --listen-zmq-urls"),
        (["--listen-client-urls=,"], "at least one URL"),
        (["--listen-zmq-urls=ipc:///x"], "must begin with tcp://"),
        (["--election-timeout=300"], "at least 5 times"),
        (["--auto-compaction-mode=size", "--auto-compaction-retention=5m"], "mode=periodic"),
        (["--auto-compaction-mode=size", "--auto-compaction-retention=1"], "mode=periodic"),
        (["--auto-compaction-mode=size", "--auto-compaction-retention=-1MiB"], "negative"),
        (["--auto-compaction-retention=-5m"], "negative"),
        (["--auto-compaction-retention=x"], "such as 300ms"),
        (["--auto-compaction-mode=revision", "--auto-compaction-retention=5m"], "count"),
        (["--listen-zmq-urls=tcp://0.0.0.0:1"], "set --zmq-key-file .* or --zmq-insecure"),
        (["--zmq-key-file=/k"], "must be set together"),
        (["--client-cert-allowed-cn=a", "--client-cert-allowed-hostname=b"], "together"),
        (["--peer-cert-allowed-cn=a", "--peer-cert-allowed-hostname=b"], "together"),
        (["--peer-client-cert-file=/c"], "must be set together"),
        (["--discovery=https://discovery.etcd.io/x"], "use --discovery-endpoints"),
        (["--founding-configmap=c"], "needs --auto-join"),
        (["--auto-join", "--auto-promote=false"], "needs --auto-promote"),
        (["--discovery-token=t"], "must be set together"),
        (["--discovery-srv=a.example", "--initial-cluster=default=http://a:1"], "choose one of"),
        (["--feature-gates=AllBeta"], "did you mean AllBeta=true"),
        (["--feature-gates=AllBeta=yes"], "not NAME=true"),
    ],
)
def test_wrong_flags(flags: list[str], text: str) -> None:
    with pytest.raises(ConfigError, match=text):
        load(*flags)


def test_the_error_names_an_invalid_variable() -> None:
    with pytest.raises(ConfigError, match="from variable ETCD_MAX_TXN_OPS"):
        load(ETCD_MAX_TXN_OPS="x")


def test_the_last_word_of_a_long_flag_does_not_suggest_it() -> None:
    assert load(ETCD_VERIFY="all").warnings == ["unknown variable ETCD_VERIFY is ignored"]


def test_one_port_cannot_serve_with_and_without_tls() -> None:
    flags = "--auto-tls", "--listen-client-urls"
    with pytest.raises(ConfigError, match="with and without TLS on one port"):
        load(*flags, "http://localhost:2379,https://localhost:2379")
    load(*flags, "http://127.0.0.1:2379,https://127.0.0.2:2379")
    load(*flags, "http://localhost:0,https://localhost:0")


@pytest.mark.parametrize("kind", ["client", "client-http", "metrics", "peer", "zmq"])
@pytest.mark.parametrize("other", ["[::]", "[::1]", "127.0.0.1"])
def test_a_listener_on_all_interfaces_shares_its_port_with_no_other(kind: str, other: str) -> None:
    scheme = "tcp" if kind == "zmq" else "http"
    flags = "--zmq-insecure", f"--listen-{kind}-urls"
    with pytest.raises(ConfigError, match=re.escape(f"remove {scheme}://{other}:9")):
        load(*flags, f"{scheme}://0.0.0.0:9,{scheme}://{other}:9")
    load(*flags, f"{scheme}://0.0.0.0:9,{scheme}://{other}:8")
    load(*flags, f"{scheme}://0.0.0.0:0,{scheme}://{other}:0")


def test_unknown_variables_cause_a_warning() -> None:
    loaded = load(ETCD_NAM="x", KVNODE_ZZZ="1", KVNODE_ENDPOINTS="tcp://h:1", ETCD_NAME="")
    assert loaded.warnings == [
        "unknown variable ETCD_NAM is ignored; did you mean --name?",
        "unknown variable KVNODE_ZZZ is ignored",
    ]
    assert loaded.origin["name"] == "default"


@pytest.mark.full
def test_unknown_feature_gates_cause_a_warning() -> None:
    gates = "InitialCorruptChek=true,AllBeta=false,Zzz=false"
    for origin, loaded in (
        ("flag --feature-gates", load(f"--feature-gates={gates}")),
        ("variable ETCD_FEATURE_GATES", load(ETCD_FEATURE_GATES=gates)),
    ):
        assert loaded.warnings == [
            f'unknown feature gate "InitialCorruptChek" ({origin}) is ignored; '
            "did you mean InitialCorruptCheck?",
            f'unknown feature gate "Zzz" ({origin}) is ignored',
            f"--feature-gates ({origin}) has no effect in this version",
        ]


@pytest.mark.full
@pytest.mark.parametrize("gates", ["AllBeta=1,AllAlpha=F", "AllBeta = true", "AllBeta=true,"])
def test_feature_gates_may_be_spelled_as_for_etcd(gates: str) -> None:
    (warning,) = load(f"--feature-gates={gates}").warnings
    assert "has no effect" in warning


def test_etcd_flags_without_effect() -> None:
    loaded = load(
        "--feature-gates=InitialCorruptCheck=true", "--enable-pprof", "--auto-tls=false",
        "--watch-progress-notify-interval=5s", "--snapshot-count=5000", "--cert-file=",
        "--listen-metrics-urls=http://127.0.0.1:2381", "--memory-mlock=false",
    )  # fmt: skip
    assert loaded.warnings == [
        "--feature-gates (flag --feature-gates) has no effect in this version",
        "--enable-pprof (flag --enable-pprof) has no effect on kvnode",
        "--snapshot-count (flag --snapshot-count) is kept, but has no effect in this version",
    ]


def test_etcd_flag_table_is_complete() -> None:
    """Every flag in etcd 3.7's help is in one of the three tables."""
    flags = """name data-dir wal-dir snapshot-count heartbeat-interval election-timeout
    initial-election-tick-advance listen-peer-urls listen-client-urls listen-client-http-urls
    max-snapshots max-wals memory-mlock quota-backend-bytes backend-bbolt-freelist-type
    backend-batch-interval backend-batch-limit max-txn-ops max-request-bytes
    max-concurrent-streams grpc-keepalive-min-time grpc-keepalive-interval grpc-keepalive-timeout
    socket-reuse-port socket-reuse-address enable-grpc-gateway raft-read-timeout
    raft-write-timeout feature-gates initial-advertise-peer-urls initial-cluster
    initial-cluster-state initial-cluster-token advertise-client-urls discovery discovery-token
    discovery-endpoints discovery-dial-timeout discovery-request-timeout discovery-keepalive-time
    discovery-keepalive-timeout discovery-insecure-transport discovery-insecure-skip-tls-verify
    discovery-cert discovery-key discovery-cacert discovery-user discovery-password
    discovery-fallback discovery-proxy discovery-srv discovery-srv-name strict-reconfig-check
    pre-vote auto-compaction-retention auto-compaction-mode v2-deprecation cert-file key-file
    client-cert-auth client-cert-file client-key-file client-crl-file client-cert-allowed-hostname
    trusted-ca-file auto-tls peer-cert-file peer-key-file peer-client-cert-auth
    peer-client-cert-file peer-client-key-file peer-trusted-ca-file peer-cert-allowed-cn
    peer-cert-allowed-hostname peer-auto-tls self-signed-cert-validity peer-crl-file cipher-suites
    cors host-whitelist tls-min-version tls-max-version auth-token bcrypt-cost auth-token-ttl
    enable-pprof metrics listen-metrics-urls logger log-outputs log-level log-format
    enable-log-rotation log-rotation-config-json warning-unary-request-duration
    enable-distributed-tracing distributed-tracing-address distributed-tracing-service-name
    distributed-tracing-instance-id distributed-tracing-sampling-rate corrupt-check-time
    compact-hash-check-time compaction-batch-limit peer-skip-client-san-verification
    watch-progress-notify-interval warning-apply-duration bootstrap-defrag-threshold-megabytes
    max-learners compaction-sleep-interval downgrade-check-time snapshot-catchup-entries
    force-new-cluster unsafe-no-fsync"""
    known = {*OPTIONS, *etcd_flags.INERT, *etcd_flags.REFUSED}
    assert set(flags.split()) - known == set()
    assert len(known) == len(OPTIONS) + len(etcd_flags.INERT) + len(etcd_flags.REFUSED)


@pytest.mark.parametrize(
    ("content", "text"),
    [
        ("- a", "must be a mapping"),
        ("name: [", "line 1"),
        ("max-txn-ops: x", "from file"),
        ("max-txn-ops: true", "must be an integer"),
        ("name: on", "must be text"),
        ("client-transport-security: /x", "must be a mapping"),
        ("discovery-config: {client: {secure: true}}", 'client: secure" must be a mapping'),
        ("discovery-config: {client: {secure: {server-name: x}}}", 'name" is not supported'),
        ("discovery-config: {client: {auth: {token: x}}}", 'token" is not supported'),
        ("peer-transport-security: {allowed-cn: x, allowed-hostname: y}", "peer-cert-allowed"),
    ],
)
def test_wrong_files(tmp_path: Path, content: str, text: str) -> None:
    file = tmp_path / "c.yaml"
    file.write_text(content)
    with pytest.raises(ConfigError, match=text):
        load("--config-file", str(file))


def test_etcd_sample_file(tmp_path: Path) -> None:
    """The keys of etcd's sample file are accepted, and empty values count as unset."""
    file = tmp_path / "etcd.conf.yml"
    file.write_text(
        "name: 'default'\ndata-dir:\nsnapshot-count: 10000\nheartbeat-interval: 100\n"
        "listen-client-urls: http://localhost:2379\ninitial-cluster:\npre-vote: true\n"
        "client-transport-security:\n  cert-file:\n  client-cert-auth: false\n"
        'log-outputs: [stderr]\nauto-compaction-retention: "1"\nquota-backend-bytes: 0\n'
        "strict-reconfig-check: false\nforce-new-cluster: false\nwal-dir:\nmax-wals: 5\ncors:\n"
        "discovery:\ndiscovery-fallback: 'proxy'\nproxy: 'off'\nproxy-read-timeout: 0\n"
        "enable-pprof: true\nself-signed-cert-validity: 1\nlogger: zap\ntls-max-version: 'TLS1.3'\n"
        "cipher-suites: [TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256]\nauto-compaction-mode: periodic\n"
        "watch-progress-notify-interval: 600000000000\n"
    )
    assert load("--config-file", str(file)).config.log_outputs == ("stderr",)
    empty = tmp_path / "empty.yaml"
    empty.write_text("")
    assert load(KVNODE_CONFIG_FILE=str(empty)).config == load().config
    with pytest.raises(ConfigError, match="No such file"):
        load("--config-file", str(tmp_path / "none"))


def test_unknown_keys_in_a_file_cause_a_warning(tmp_path: Path) -> None:
    """etcd also accepts obsolete keys, misspelled keys and keys in any letter case."""
    file = tmp_path / "c.yaml"
    file.write_text(
        "NAME: n1\nnam: x\n3: y\nclient-transport-security: {ca-file: /ca, Cert-File: /c}\n"
        "peer-transport-security:\nsocket-options: {reuse-port: false}\n"
    )
    loaded = load("--config-file", str(file))
    assert (loaded.config.name, loaded.config.cert_file) == ("n1", "/c")
    assert loaded.warnings == [
        f'{file}: unknown key "nam" is ignored; did you mean name?',
        f'{file}: unknown key "3" is ignored',
        f'{file}: unknown key "client-transport-security: ca-file" is ignored; '
        "did you mean trusted-ca-file?",
    ]


def test_a_file_section_sets_the_corresponding_flags(tmp_path: Path) -> None:
    file = tmp_path / "c.yaml"
    file.write_text(
        "client-transport-security: {cert-file: /c, key-file: /k, auto-tls: false, trusted-ca-file:"
        " /ca, client-cert-auth: true, allowed-cn: [a, b], skip-client-san-verification: true}\n"
        "peer-transport-security: {cert-file: '', client-cert-auth: false}\n"
    )
    loaded = load("--config-file", str(file), "--key-file=/other")
    config = loaded.config
    assert (config.cert_file, config.key_file) == ("/c", "/other")
    assert (config.client_cert_auth, config.trusted_ca_file) == (True, "/ca")
    assert config.client_cert_allowed_cn == ("a", "b")


def test_the_discovery_section_sets_the_discovery_flags(tmp_path: Path) -> None:
    file = tmp_path / "c.yaml"
    file.write_text(
        "discovery-config:\n  token: t\n  Client:\n    endpoints: ['a:1', 'b:2']\n"
        "    dial-timeout: 2000000000\n    max-request-bytes: 5\n"
        "    auth: {username: u, password: p, token: ''}\n"
        "    secure: {cert: /c, key: /k, cacert: /ca, server-name: '', insecure-transport: false,"
        " insecure-skip-tls-verify: true}\n"
    )
    flags = (
        "token=t endpoints=a:1,b:2 user=u password=p cert=/c key=/k cacert=/ca "
        "insecure-transport=false insecure-skip-tls-verify"
    )
    loaded = load("--config-file", str(file))
    assert loaded.config == load(*(f"--discovery-{flag}" for flag in flags.split())).config
    assert len(loaded.warnings) == 2
    file.write_text("discovery-config: {client: {insecure-skip-tls-verify: true}}")  # misplaced
    assert load("--config-file", str(file)).config == load().config


@pytest.mark.parametrize(
    ("flags", "environ", "expected"),
    [
        # Kubernetes' kubeadm before 1.34
        (["--experimental-initial-corrupt-check=true",
          "--experimental-watch-progress-notify-interval=5s"], {}, ["initial-corrupt-check"]),
        # Patroni's documentation
        (["--data-dir=data/etcd", "--enable-v2=true"], {}, ["enable-v2"]),
        # Helm charts
        ([], {"ETCD_AUTO_COMPACTION_MODE": "periodic", "ETCD_AUTO_COMPACTION_RETENTION": "10",
              "ETCD_METRICS": "basic", "ETCD_LOG_LEVEL": "info", "ETCD_ON_K8S": "yes",
              "ETCD_AUTH_TOKEN": "jwt,priv-key=/k.pem,sign-method=RS256,ttl=10m"},
         ["ETCD_ON_K8S"]),
        ([], {"ETCD_EXPERIMENTAL_COMPACTION_BATCH_LIMIT": "10"}, []),
    ],
)  # fmt: skip
def test_older_names_and_settings_from_common_deployments(flags, environ, expected) -> None:
    warnings = load(*flags, **environ).warnings
    assert len(warnings) == len(expected), warnings
    assert all(any(text in warning for warning in warnings) for text in expected)


def test_older_option_names_take_effect() -> None:
    config = load("--experimental-watch-progress-notify-interval=5s").config
    assert config.watch_progress_notify_interval == 5
    assert load(ETCD_EXPERIMENTAL_COMPACTION_BATCH_LIMIT="10").config.compaction_batch_limit == 10


@pytest.mark.parametrize(
    ("mode", "text", "meaning"),
    [
        ("periodic", "0", 0), ("periodic", "1", 3600), ("periodic", "10h", 36000),
        ("periodic", "30m", 1800), ("periodic", "1h30m", 5400), ("revision", "1000", 1000),
        ("revision", "0", 0), ("size", "256MiB", 256 << 20), ("size", "0", 0),
        ("size", "256Mi", 256 << 20), ("size", "1.5GiB", 1536 << 20), ("size", "0.0001Ki", 1),
    ],
)  # fmt: skip
def test_compaction(mode: str, text: str, meaning: float) -> None:
    flags = [f"--auto-compaction-mode={mode}", f"--auto-compaction-retention={text}"]
    assert load(*flags).config.compaction() == (mode, meaning)


def test_parse_flags_like_go() -> None:
    assert parse_flags(["-name", "a", "--pre-vote", "--gateways=2", "--name", "-b"]) == {
        "name": "-b", "pre-vote": "true", "gateways": "2"}  # fmt: skip


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("0", 0), ("300ms", 0.3), ("1h30m", 5400), ("1.5s", 1.5), ("10m", 600), ("2us", 2e-6)],
)
def test_durations(text: str, seconds: float) -> None:
    assert parse_duration(text) == pytest.approx(seconds)


@pytest.mark.parametrize(
    "text", ["1.5", "1,5Gi", "Mi", "infG", "1.5e9G", "-1.5G", "1i", "1\N{KELVIN SIGN}"]
)
def test_wrong_sizes(text: str) -> None:
    with pytest.raises(ValueError, match="such as 64MiB"):
        parse_size(text)


def test_sizes_and_urls() -> None:
    sizes = [parse_size(t) for t in ("1", "2K", "64MiB", "1 GB", 5)]
    assert sizes == [1, 2048, 64 << 20, 1 << 30, 5]
    assert zmq_endpoint(parse_url("tcp://localhost:5", ("tcp",))) == "tcp://127.0.0.1:5"
    assert default_zmq_url("http://127.0.0.1:1") == "tcp://127.0.0.1:4"
    assert parse_url("http://[::1]:5", ("http",)).is_loopback


@pytest.mark.parametrize(
    ("listener", "peer", "client", "advertised"),
    [
        ("tcp://127.0.0.1:5", "http://localhost:2", "http://127.0.0.1:1", ["tcp://127.0.0.1:5"]),
        ("tcp://[::1]:5", "http://10.0.0.1:2", "http://localhost:1", []),
        ("tcp://127.0.0.1:5", "http://localhost:2", "http://10.0.0.1:1", []),
        ("tcp://10.0.0.1:5", "http://10.0.0.1:2", "http://localhost:1", ["tcp://10.0.0.1:5"]),
        ("tcp://0.0.0.0:5", "http://10.0.0.1:2", "http://n1:1,http://localhost:1", ["tcp://n1:5"]),
        ("tcp://[::]:5", "http://10.0.0.1:2", "https://[2001:db8::1]:1", ["tcp://[2001:db8::1]:5"]),
        ("tcp://0.0.0.0:5", "http://localhost:2", "http://localhost:1", []),
        ("tcp://0.0.0.0:5", "http://10.0.0.1:2", "http://0.0.0.0:1", []),
    ],
)
def test_a_loopback_address_is_advertised_only_in_a_local_cluster(
    listener: str, peer: str, client: str, advertised: list[str]
) -> None:
    assert reachable_zmq_urls([listener], [peer], client.split(",")) == tuple(advertised)


def test_log_format() -> None:
    assert load("--log-format=json").config.log_json
    assert not load("--log-format=console").config.log_json


def test_help_lists_every_option() -> None:
    texts = {name: text for rows in flags_help().values() for name, _, text in rows}
    assert texts.keys() == {*OPTIONS, "config-file"}
    assert "In bytes/s." in texts["snapshot-send-rate-bytes"]


TLS = "--listen-client-urls=https://127.0.0.1:2379 --cert-file=c --key-file=k"


@pytest.mark.parametrize(
    ("flags", "opens"),
    [
        (TLS, True),
        (f"{TLS} --client-cert-auth", False),
        (f"{TLS} --trusted-ca-file=ca", False),
        (f"{TLS} --client-cert-auth --listen-metrics-urls=http://127.0.0.1:2381", False),
        (f"{TLS} --client-cert-auth --listen-zmq-urls=tcp://127.0.0.1:2382", True),
        (f"{TLS} --client-cert-auth --zmq-key-file=k --zmq-allowed-keys-file=a", True),
        (TLS.replace("2379", "2379,http://127.0.0.1:9") + " --client-cert-auth", True),
        ("--listen-client-urls=unix:///run/private/socket", False),
        ("--listen-zmq-urls=off", False),
    ],
)
def test_the_native_port_is_no_weaker_than_the_client_urls(flags: str, opens: bool) -> None:
    assert load(*flags.split()).config.listen_zmq_urls == ("tcp://127.0.0.1:2382",) * opens


@pytest.mark.parametrize(
    ("value", "said"),
    [
        ("other=http://h:1", 'no member named "default"'),
        ("default", "not NAME=PEER-URL"),
        ("default=ftp://h:1", "ftp://h:1"),
        ("default=http://a:1,b=http://a:1", "a URL of its own"),
    ],
)
def test_the_initial_cluster_is_checked_only_when_it_is_used(value: str, said: str) -> None:
    config = load(f"--initial-cluster={value}").config
    with pytest.raises(ConfigError, match=said):
        config.cluster_members()
