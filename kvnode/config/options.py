"""The table of a node's options, with their defaults, help texts and checks.

Each field of `OptionValues` declares one option. Its flag has the same name, with dashes for
underscores. config/etcd_flags lists the flags of etcd that are not options here.
"""

import dataclasses
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

from kvnode.base import limits
from kvnode.base.connections import ports
from kvnode.base.connections.ciphers import check_suites
from kvnode.base.text.durations import parse_duration
from kvnode.config import option_parsers
from kvnode.config.option_parsers import (
    between,
    one_of,
    parse_count,
    parse_flag,
    parse_list,
    within,
)

INT64 = 1 << 63
UINT32_MAX = (1 << 32) - 1
_PEER_URLS = (f"http://localhost:{ports.PEER_PORT}",)
_PARSERS = {
    str: option_parsers.parse_text,
    bool: parse_flag,
    int: option_parsers.parse_natural,
    float: parse_duration,
    tuple: parse_list,
}


class Option(NamedTuple):
    """The declaration of an option."""

    default: Any
    help: str
    check: Callable[[Any], None] | None
    parse: Callable[[object], Any]
    heading: str = ""
    """The section of the help that starts with this option."""
    unit: str = ""
    etcd: bool = True
    """Whether etcd has a flag of this name."""
    has_effect: bool = True
    """If false, the value is validated but has no effect, and setting it logs a warning."""
    fit: Callable[[Any], Any] | None = None
    """Adjusts a value that etcd accepts but kvnode cannot use unchanged."""


def _option(default: Any, help: str, check: Any = None, parse: Any = None, **more: Any) -> Any:
    """Declares an option of etcd's. Unless `parse` is given, the default's type selects it."""
    option = Option(default, help, check, parse or _PARSERS[type(default)], **more)
    return field(default=default, metadata={"option": option})


_own = partial(_option, etcd=False)
_urls = partial(
    _option, check=option_parsers.urls_of(*ports.SCHEMES), parse=option_parsers.parse_urls
)
_listen_urls = partial(_urls, check=option_parsers.check_listen_urls)
_path = partial(_option, parse=option_parsers.parse_path)
_size = partial(_option, parse=option_parsers.parse_size, unit="bytes")
_rate = partial(_size, check=option_parsers.check_rate, unit="bytes/s", etcd=False)


@dataclass(frozen=True, kw_only=True)
class OptionValues:
    """Durations are in seconds and sizes in bytes, unless `unit` is set."""

    name: str = _option(
        "default", "This member's name.", option_parsers.check_name, heading="Member"
    )
    data_dir: str = _path("", "Data directory (default: NAME.kvnode).")
    wal_dir: str = _path(
        "",
        "Directory for the write-ahead log, to put it on a separate disk. The data directory "
        "remembers this location (default: inside the data directory).",
    )
    listen_client_urls: tuple[str, ...] = _listen_urls(
        (f"http://localhost:{ports.CLIENT_PORT}",),
        "URLs for the etcd API, both gRPC and HTTP: "
        "http://HOST:PORT (port 0 picks a free one) or unix://PATH. https:// and unixs:// use TLS.",
    )
    listen_client_http_urls: tuple[str, ...] = _listen_urls(
        (), "Separate URLs for JSON and HTTP pages. --listen-client-urls then serves only gRPC."
    )
    advertise_client_urls: tuple[str, ...] = _urls(
        (), "Client URLs to advertise (default: --listen-client-urls)."
    )
    listen_peer_urls: tuple[str, ...] = _listen_urls(
        _PEER_URLS, "URLs to listen on for other members."
    )
    listen_metrics_urls: tuple[str, ...] = _listen_urls(
        (), "Extra URLs for /metrics and health checks."
    )
    cors: tuple[str, ...] = _option(
        (), "Origins that browsers may call from, or * for all (default: loopback and this node)."
    )
    host_whitelist: tuple[str, ...] = _option(("*",), "Host names allowed in HTTP without TLS.")
    enable_grpc_gateway: bool = _option(True, "Serve the JSON API under /v3/.")
    metrics: str = _option("basic", "basic, or extensive, which adds the RPC latency histograms.")
    max_concurrent_streams: int = _option(
        UINT32_MAX,
        "Maximum open calls per connection.",
        between(0, UINT32_MAX),
        fit=within(1, unset=UINT32_MAX),
    )
    grpc_keepalive_min_time: float = _option(
        0.5, "Disconnect clients that ping more often than this.", fit=within(0.0)
    )
    grpc_keepalive_interval: float = _option(
        7200.0, "Ping a connection after this idle time (0 = never).", fit=within(1.0, unset=0.0)
    )
    grpc_keepalive_timeout: float = _option(
        20.0, "Close a connection that does not respond to a ping in this time.", fit=within(0.0)
    )
    watch_progress_notify_interval: float = _option(
        600.0, "Time between progress notifications to idle watches.", fit=within(0.1, unset=600.0)
    )
    heartbeat_interval: int = _option(
        100, "Time between the leader's heartbeats.", between(1, 10_000), unit="ms"
    )
    election_timeout: int = _option(
        1000, "Time without a leader before an election starts.", between(5, 50_000), unit="ms"
    )
    memory_limit_bytes: int = _size(
        0,
        "Memory for the whole node (default: its cgroup's limit; 0 = none). Below 2.2 GiB, it "
        "lowers the defaults of --memtable-bytes and of the next two flags.",
        between(0),
        etcd=False,
    )
    max_client_bytes: int = _size(
        limits.CLIENT_BYTES_DEFAULT,
        "Memory limit for one client's pending requests, and separately for its unread "
        "responses. Above it, the client's calls are refused.",
        between(4 << 20, 64 << 30),
        etcd=False,
    )
    max_all_clients_bytes: int = _size(
        limits.CLIENTS_BYTES_DEFAULT,
        "Memory limit for all clients together. When it is reached, the largest clients are"
        " disconnected. The gateways share it equally. The default is multiplied by their number,"
        " as far as memory allows.",
        between(16 << 20, 1 << 40),
        etcd=False,
    )
    max_txn_ops: int = _option(
        limits.TXN_OPS_DEFAULT, "Maximum operations in a transaction.", fit=within(0, 1_000_000)
    )
    max_request_bytes: int = _size(
        limits.REQUEST_BYTES_DEFAULT,
        "Maximum size of a request.",
        between(0),
        fit=within(1024, limits.REQUEST_BYTES_CEILING),
    )

    initial_advertise_peer_urls: tuple[str, ...] = _urls(
        _PEER_URLS, "Peer URLs to advertise. They determine the member's ID.", heading="Clustering"
    )
    initial_cluster: str = _option("", "NAME=PEER-URL,... of all members (default: only this one).")
    discovery_srv: str = _option("", "Domain whose DNS SRV records replace --initial-cluster.")
    discovery_srv_name: str = _option("", "Suffix of the service name in the SRV records.")
    discovery_endpoints: tuple[str, ...] = _urls(
        (),
        "URLs of an etcd or kvnode cluster through which the members of a new cluster find "
        "each other. Replaces --initial-cluster.",
        check=None,
    )
    discovery_token: str = _option("", "Name of the new cluster at the discovery service.")
    discovery_user: str = _option("", "NAME[:PASSWORD] for the discovery service.")
    discovery_password: str = _option("", "Password for --discovery-user.")
    discovery_cacert: str = _option("", "CA certificates for verifying the discovery service.")
    discovery_cert: str = _option("", "Client certificate for the discovery service.")
    discovery_key: str = _option("", "Private key for --discovery-cert.")
    discovery_insecure_transport: bool = _option(
        True, "Set to false to use TLS for the discovery service, with the system's CAs."
    )
    discovery_insecure_skip_tls_verify: bool = _option(
        False, "Use TLS for the discovery service, but accept any certificate."
    )
    initial_cluster_state: str = _option("new", "new or existing.", one_of("new", "existing"))
    initial_cluster_token: str = _option("etcd-cluster", "Distinguishes clusters with equal URLs.")
    force_new_cluster: bool = _option(
        False,
        "After a loss of quorum, remove all other members from this member's cluster, and "
        "raise and compact the revision. `kvnode recover` does the same, and chooses the best "
        "survivor.",
    )
    pre_vote: bool = _option(True, "Check that an election can be won before raising the term.")
    initial_election_tick_advance: bool = _option(
        True, "Elect a leader as soon as a quorum has started, without waiting for a timeout."
    )
    strict_reconfig_check: bool = _option(True, "Refuse membership changes that would lose quorum.")
    max_learners: int = _option(
        1, "Maximum learners, not counting those awaiting automatic promotion.", parse=parse_count
    )
    auto_promote: bool = _own(
        True, "Let a new member vote only once it has caught up (false: at once, as in etcd)."
    )
    auto_migrate: bool = _own(
        False,
        "If the data directory is etcd's, and this is its sole member, convert it as `kvnode "
        "migrate` does. The original stays inside the directory.",
    )
    auto_join: bool = _own(
        False,
        "With an empty data directory and --initial-cluster-state existing, wait for a "
        "quorum and join in place of the member that has these peer URLs. A member with a corrupt "
        "WAL also replaces itself. Set it on all members.",
    )
    founding_configmap: str = _own(
        "",
        "Kubernetes ConfigMap that records that the cluster was bootstrapped. A member with an"
        " empty data directory bootstraps the cluster only once, and joins it afterwards."
        " A member of another cluster does not serve. Needs --auto-join.",
    )
    auto_compaction_mode: str = _option(
        "periodic",
        "periodic, revision, or kvnode's own mode: size.",
        one_of("periodic", "revision", "size"),
    )
    auto_compaction_retention: str = _option(
        "0",
        "History kept by automatic compaction: a duration (a bare number means hours), a "
        "count of revisions, or a size such as 256MiB (0 = off).",
    )

    cert_file: str = _option("", "Certificate chain for client URLs, in PEM.", heading="Security")
    key_file: str = _option("", "Private key for --cert-file, in PEM.")
    auto_tls: bool = _option(
        False, "Without --cert-file, create a self-signed certificate in DATA/fixtures/client."
    )
    self_signed_cert_validity: int = _option(
        1, "Lifetime of self-signed certificates.", between(0, 1000), unit="years", fit=within(1)
    )
    client_cert_auth: bool = _option(
        False, "Require a client certificate on all TLS URLs (mTLS). Its common name is the user."
    )
    trusted_ca_file: str = _option(
        "",
        "CA certificates for verifying clients, in PEM (default: the system's). Setting it "
        "makes client certificates mandatory.",
    )
    client_crl_file: str = _option("", "Revocation list for client certificates, in DER or PEM.")
    client_cert_allowed_hostname: tuple[str, ...] = _option(
        (), "Accept only clients whose certificate is for one of these hosts."
    )
    client_cert_allowed_cn: tuple[str, ...] = _own(
        (), "Accept only client certificates with these common names (allowed-cn in etcd's file)."
    )
    peer_cert_file: str = _option("", "Certificate chain for https:// peer URLs, in PEM.")
    peer_key_file: str = _option("", "Private key for --peer-cert-file, in PEM.")
    peer_auto_tls: bool = _option(
        False,
        "Without --peer-cert-file, create a self-signed certificate in DATA/fixtures/peer. "
        "Traffic between members is then encrypted, but not authenticated.",
    )
    peer_client_cert_auth: bool = _option(
        False, "Require a certificate from connecting members (mTLS)."
    )
    peer_trusted_ca_file: str = _option(
        "",
        "CA certificates for verifying members, in PEM (default: the system's). Setting it "
        "makes certificates mandatory for connecting members.",
    )
    peer_client_cert_file: str = _option(
        "", "Certificate for connecting to other members (default: --peer-cert-file)."
    )
    peer_client_key_file: str = _option("", "Private key for --peer-client-cert-file, in PEM.")
    peer_crl_file: str = _option("", "Revocation list for members' certificates, in DER or PEM.")
    peer_cert_allowed_cn: tuple[str, ...] = _option(
        (), "Accept only members whose certificate has one of these common names."
    )
    peer_cert_allowed_hostname: tuple[str, ...] = _option(
        (), "Accept only members whose certificate is for one of these hosts."
    )
    peer_skip_client_san_verification: bool = _option(
        False, "Accept members that connect from an address not listed in their certificate."
    )
    auth_token: str = _option(
        "simple", "Type: simple, or jwt,sign-method=METHOD,pub-key=FILE,priv-key=FILE,ttl=10m."
    )
    auth_token_ttl: int = _option(300, "Seconds until an unused simple token expires.", unit="s")
    bcrypt_cost: int = _option(10, "Cost of hashing a password, as a power of two.")
    cipher_suites: tuple[str, ...] = _option(
        (), "TLS 1.2 cipher suites to offer, by IANA name (default: OpenSSL's).", check_suites
    )
    tls_min_version: str = _option("TLS1.2", "TLS1.2 or TLS1.3.", one_of("TLS1.2", "TLS1.3"))
    tls_max_version: str = _option(
        "", "TLS1.2 or TLS1.3 (default: the newest available).", one_of("", "TLS1.2", "TLS1.3")
    )

    quota_backend_bytes: int = _size(
        limits.QUOTA_BYTES_DEFAULT,
        "Refuse writes when live data exceeds this size (0 = 2 GiB, -1 = no limit).",
        between(-INT64, INT64 - 1),
        heading="Storage",
    )
    snapshot_count: int = _option(
        10_000,
        "The length of etcd's Raft log. kvnode truncates its WAL after each flush instead.",
        has_effect=False,
    )
    compaction_batch_limit: int = _option(
        1000, "Maximum records per compaction step.", parse=parse_count, fit=within(1, unset=1000)
    )
    wal_segment_bytes: int = _size(
        limits.SEGMENT_BYTES_DEFAULT,
        "Size of a WAL file, at most an eighth of its disk.",
        between(64 << 10, 1 << 30),
        etcd=False,
    )
    flush_interval: float = _own(
        limits.FLUSH_SECONDS,
        "Time after which changes are written from the memtable to the "
        "database. They are durable in the WAL before that.",
        between(0.01, 3600),
        unit="s",
    )
    memtable_bytes: int = _size(
        limits.MEMTABLE_BYTES_DEFAULT,
        "Memory for changes that are not in the database yet. More "
        "means fewer disk writes and a slower restart. Unless it is set, it grows with a large "
        "index, up to 1 GiB, if memory is free.",
        between(1 << 20, 16 << 30),
        etcd=False,
    )
    snapshot_copy_rate_bytes: int = _rate(
        limits.SNAPSHOT_RATE_DEFAULT,
        "Rate limit for creating a snapshot for a lagging member "
        "(0 = no limit). A slow copy delays the reuse of free space in the database.",
    )
    snapshot_send_rate_bytes: int = _rate(
        limits.SNAPSHOT_RATE_DEFAULT, "Rate limit for sending snapshots, per member (0 = none)."
    )
    scrub_period: float = _own(
        3600.0,
        "Read and check all stored data once per period (0 = only new databases and snapshots). "
        "On a slow disk, a pass can take longer.",
        between(0),
        unit="s",
    )

    log_level: str = _option(
        "info",
        "debug, info, warn, error, panic or fatal.",
        one_of("debug", "info", "warn", "error", "panic", "fatal"),
        option_parsers.parse_level,
        heading="Logging",
    )
    log_format: str = _option(
        "auto", "json, console or auto (console on a terminal).", one_of("auto", "json", "console")
    )
    log_outputs: tuple[str, ...] = _option(
        ("default",),
        "stderr, stdout or files to append to. default and systemd/journal: stderr.",
        parse=option_parsers.parse_paths,
    )
    enable_log_rotation: bool = _option(False, "Rotate the files of --log-outputs when full.")
    log_rotation_config_json: str = _option(
        '{"maxsize":100,"maxage":0,"maxbackups":0}',
        "Rotate at maxsize MiB, and keep maxbackups "
        "old files for maxage days (0 = no limit). Old files are not compressed.",
    )
    logger: str = _option("zap", "Only zap (structured logging) is supported.", one_of("zap"))
    warning_unary_request_duration: float = _option(
        0.3, "Log unary calls that take longer than this (0 = never).", fit=within(0.0)
    )

    listen_zmq_urls: tuple[str, ...] = _own(
        (),
        "tcp://HOST:PORT for the native protocol, or off. Default: 127.0.0.1 and the first "
        "client URL's port + 3, but off if every client URL needs a certificate or is a Unix "
        "socket.",
        option_parsers.check_native_urls,
        heading="kvnode",
    )
    zmq_key_file: str = _own(
        "",
        "CURVE secret key from `kvnode zmq-key`. It encrypts the native protocol, and admits "
        "only the clients in --zmq-allowed-keys-file.",
    )
    zmq_allowed_keys_file: str = _own("", "Public keys of allowed native clients, one per line.")
    zmq_insecure: bool = _own(
        False,
        "Let other machines reach --listen-zmq-urls without --zmq-key-file. Any of them "
        "can then read and write everything.",
    )
    gateways: int = _own(
        1,
        "Number of gateway processes, which serve the clients. From 4 cores on, the default "
        "rises to one for every core and every 2 GiB of memory, up to 8.",
        between(1, 64),
        parse_count,
    )


OPTIONS: dict[str, Option] = {
    item.name.replace("_", "-"): item.metadata["option"]
    for item in dataclasses.fields(OptionValues)
    if "option" in item.metadata
}
"""The options by flag name, in the order of the help."""
