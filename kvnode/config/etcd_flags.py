"""The flags of etcd that are not options of kvnode.

A flag that documentation, a chart or a script passes to etcd is never reported as unknown. It is
either ignored with a warning (INERT), read under its current name (OLD_PREFIX), or refused because
ignoring it would mislead the operator (REFUSED).

Sources: `etcd --help` of 3.7.1, and for older names those that kubeadm, the Helm charts and
Patroni's documentation pass to 3.4 to 3.6.
"""


def _inert(warning: str, switches: str = "", values: str = "") -> dict[str, tuple[type, str]]:
    """Returns rows of INERT for the flags without a value (`switches`) and those with one."""
    kinds = dict.fromkeys(switches.split(), bool) | dict.fromkeys(values.split(), str)
    return {name: (kind, warning) for name, kind in kinds.items()}


INERT = {
    **_inert(
        "has no effect on kvnode",
        switches="""memory-mlock enable-pprof debug
        enable-lease-checkpoint enable-lease-checkpoint-persist txn-mode-write-with-shared-buffer
        stop-grpc-service-on-defrag""",
    ),
    # Flags of version 2, which etcd itself ignores.
    **_inert(
        "has no effect on kvnode",
        switches="""cluster-active-size cluster-remove-delay
        cluster-sync-interval config force max-result-buffer max-retry-attempts
        peer-heartbeat-interval peer-election-timeout retry-interval snapshot v vv""",
    ),
    **_inert(
        "has no effect in this version",
        switches="socket-reuse-port socket-reuse-address enable-distributed-tracing",
        values="""max-snapshots max-wals v2-deprecation feature-gates log-package-levels
        warning-apply-duration distributed-tracing-address distributed-tracing-service-name
        distributed-tracing-instance-id distributed-tracing-sampling-rate downgrade-check-time""",
    ),
    **_inert(
        "has no effect: kvnode's storage has no such setting",
        values="""backend-bbolt-freelist-type backend-batch-interval backend-batch-limit
        compaction-sleep-interval bootstrap-defrag-threshold-megabytes""",
    ),
    **_inert(
        "has no effect on how kvnode's members communicate",
        values="""raft-read-timeout raft-write-timeout snapshot-catchup-entries
        proxy proxy-failure-wait proxy-refresh-interval proxy-dial-timeout proxy-write-timeout
        proxy-read-timeout discovery-fallback discovery-dial-timeout discovery-request-timeout
        discovery-keepalive-time discovery-keepalive-timeout discovery-proxy""",
    ),
    **_inert(
        "has no effect: kvnode does not connect to itself as a client",
        values="client-cert-file client-key-file",
    ),
    **_inert(
        "has no effect: kvnode does not look up clients in DNS",
        switches="skip-client-san-verification",
    ),
    **_inert(
        "has no effect: kvnode always compares members' hashes and checks all stored data "
        "(--scrub-period)",
        switches="initial-corrupt-check compact-hash-check-enabled",
        values="corrupt-check-time compact-hash-check-time",
    ),
    **_inert(
        "has no effect: kvnode fsyncs every write it acknowledges", switches="unsafe-no-fsync"
    ),
    **_inert(
        "has no effect: etcd's v2 API is not served, so clients must use v3 (Patroni: etcd3)",
        switches="enable-v2",
        values="enable-v2v3",
    ),
}
"""Ignored flags: name -> (bool for a switch or else str, the warning logged at start-up)."""

REFUSED = {"discovery": (str, "etcd removed it; use --discovery-endpoints and --discovery-token")}
"""Flags that prevent the start: name -> (type, reason)."""

FEATURE_GATES = (
    "AllAlpha",
    "AllBeta",
    "CompactHashCheck",
    "FastLeaseKeepAlive",
    "InitialCorruptCheck",
    "LeaseCheckpoint",
    "LeaseCheckpointPersist",
    "PriorityRequest",
    "SetMemberLocalAddr",
    "StopGRPCServiceOnDefrag",
    "TxnModeWriteWithSharedBuffer",
)
"""The names that etcd 3.7 knows in --feature-gates. None of them has an effect."""

OLD_PREFIX = "experimental-"
"""Older versions of etcd put this before some flag names."""

SECTIONS = {
    "client-transport-security": "",
    "peer-transport-security": "peer-",
    "socket-options": "socket-",
    "discovery-config": "discovery-config-",
    "discovery-config: client": "discovery-client-",
    "discovery-config: client: secure": "discovery-secure-",
    "discovery-config: client: auth": "discovery-auth-",
}
"""The sections of etcd's config file, and the prefix that turns their keys into flag names."""

_SECTION_KEYS = {
    "peer-allowed-cn": "peer-cert-allowed-cn",
    "peer-allowed-hostname": "peer-cert-allowed-hostname",
    "allowed-hostname": "client-cert-allowed-hostname",
    "allowed-cn": "client-cert-allowed-cn",
    "discovery-config-token": "discovery-token",
    **{
        f"discovery-client-{key}": f"discovery-{key}"
        for key in (
            "endpoints",
            "dial-timeout",
            "request-timeout",
            "keepalive-time",
            "keepalive-timeout",
        )
    },
    **{
        f"discovery-secure-{key}": f"discovery-{key}"
        for key in ("cert", "key", "cacert", "insecure-transport", "insecure-skip-tls-verify")
    },
    "discovery-auth-username": "discovery-user",
    "discovery-auth-password": "discovery-password",
}

REFUSED_KEYS = {
    "discovery-secure-server-name": "use that name in https:// endpoints",
    "discovery-auth-token": "use username and password",
}
"""Keys that have no flag and are unsafe to ignore, with the remedy. A server name turns on TLS."""


def section_flag(section: str, key: str) -> str:
    """Returns the flag name for a key in a section of the config file."""
    name = SECTIONS[section] + key
    return _SECTION_KEYS.get(name, name)
