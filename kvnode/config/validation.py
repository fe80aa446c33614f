"""Turns parsed options into a valid `Config`: derives defaults, and checks options together.

Invariant: a Config from `complete` is valid, and has its data directory, initial cluster and native
listeners. Only `Config.cluster_members` checks the initial cluster.
"""

import dataclasses
from collections.abc import Mapping
from itertools import permutations
from typing import Any

from kvnode.base import limits
from kvnode.base.connections import ports
from kvnode.base.errors import ConfigError
from kvnode.base.files.folders import UnexpandedPathError, parse_output_path
from kvnode.config import memory_plan
from kvnode.config.gateway_count import with_default_gateways
from kvnode.config.node_config import Config


def complete(settings: Mapping[str, Any], machine_bytes: int, cores: float = 1) -> Config:
    """Builds a Config from parsed values by flag name. Errors: ConfigError if they conflict."""
    config = Config(**{name.replace("-", "_"): value for name, value in settings.items()})
    if not config.listen_client_urls:
        raise ConfigError("--listen-client-urls must have at least one URL")
    sources = config.initial_cluster, config.discovery_srv, config.discovery_endpoints
    if len([source for source in sources if source]) > 1:
        raise ConfigError("choose one of --initial-cluster, --discovery-srv, --discovery-endpoints")
    if bool(config.discovery_token) != bool(config.discovery_endpoints):
        raise ConfigError("--discovery-token and --discovery-endpoints must be set together")
    alone = ",".join(f"{config.name}={url}" for url in config.initial_advertise_peer_urls)
    config = dataclasses.replace(
        config,
        data_dir=config.data_dir or _default_data_dir(config.name),
        advertise_client_urls=config.advertise_client_urls or config.listen_client_urls,
        listen_zmq_urls=_native_urls(config, explicit="listen-zmq-urls" in settings),
        listen_zmq_explicit="listen-zmq-urls" in settings,
        initial_cluster=config.initial_cluster or alone,
        initial_cluster_token=config.discovery_token or config.initial_cluster_token,
        quota_backend_bytes=config.quota_backend_bytes or limits.QUOTA_BYTES_DEFAULT,
    )
    _check_cluster(config)
    _check_one_scheme_per_port("listen-client-urls", config.listen_client_urls)
    _check_one_scheme_per_port("listen-client-http-urls", config.listen_client_http_urls)
    _check_no_shared_port("listen-client-urls", config.listen_client_urls)
    _check_no_shared_port("listen-client-http-urls", config.listen_client_http_urls)
    _check_no_shared_port("listen-metrics-urls", config.listen_metrics_urls)
    _check_no_shared_port("listen-peer-urls", config.listen_peer_urls)
    _check_no_shared_port("listen-zmq-urls", config.listen_zmq_urls)
    _check_security(config)
    _check_late_parsed(config)

    def config_for(gateways: int) -> Config:
        return _fit_memory(dataclasses.replace(config, gateways=gateways), settings, machine_bytes)

    if "gateways" in settings:
        return config_for(config.gateways)
    return with_default_gateways(config_for, cores)


def _default_data_dir(name: str) -> str:
    try:
        return parse_output_path(f"{name}.kvnode")
    except UnexpandedPathError as error:
        raise ConfigError(f'--name "{name}" gives the default of --data-dir, but {error}') from None


def _fit_memory(config: Config, settings: Mapping[str, Any], machine_bytes: int) -> Config:
    """Lowers the defaults to fit the memory. Errors: ConfigError if the limit is too low."""
    least = config.fixed_memory_bytes + memory_plan.BUFFERS_BYTES_MIN
    if 0 < config.memory_limit_bytes < least:
        raise ConfigError(
            f"the memory limit is {config.memory_limit_bytes // limits.MIB} MiB, but this node "
            f"needs at least {least // limits.MIB} MiB: raise the limit of its container or unit. "
            "--memory-limit-bytes overrides the limit that the node assumes"
        )
    # Take one client's share before the machine's size is known. It also bounds an atomic import.
    # Only a memory limit may make that fail, and not a small machine, which may have swap.
    client_bytes = config.buffers.client
    config = dataclasses.replace(config, machine_bytes=machine_bytes)
    buffers = config.buffers
    return dataclasses.replace(
        config,
        memtable_bytes=settings.get("memtable-bytes", buffers.memtable),
        memtable_explicit="memtable-bytes" in settings,
        max_client_bytes=settings.get("max-client-bytes", client_bytes),
        max_all_clients_bytes=settings.get("max-all-clients-bytes", buffers.clients),
    )


def _native_urls(config: Config, explicit: bool) -> tuple[str, ...]:
    """Returns the native listeners. The default lets in nobody whom the client URLs keep out."""
    if explicit:
        urls = [url for url in config.listen_zmq_urls if url != "off"]
        return tuple(ports.zmq_endpoint(ports.parse_url(url, ("tcp",))) for url in urls)
    tcp = [
        url for url in config.listen_client_urls if not ports.parse_url(url, ports.SCHEMES).is_unix
    ]
    restricted = config.client_tls.requires_certificates and all(map(ports.has_tls, tcp))
    if not tcp or (restricted and not config.zmq_key_file):
        return ()
    return (ports.default_zmq_url(tcp[0]),)


def _check_late_parsed(config: Config) -> None:
    """Parses the values that are kept as text, so that a malformed one fails before the start."""
    config.compaction()
    config.rotation()


def _check_cluster(config: Config) -> None:
    if config.election_timeout < 5 * config.heartbeat_interval:
        raise ConfigError(
            f"--election-timeout {config.election_timeout} (ms) must be at least 5 times "
            f"--heartbeat-interval {config.heartbeat_interval}"
        )
    if config.founding_configmap and not config.auto_join:
        raise ConfigError("--founding-configmap needs --auto-join")
    if config.auto_join and not config.auto_promote:
        raise ConfigError("--auto-join adds members as learners, so it needs --auto-promote")


def _check_one_scheme_per_port(flag: str, urls: tuple[str, ...]) -> None:
    """etcd accepts such URLs. Binding them would fail as if another program had the port."""
    schemes: dict[str, str] = {}
    for url in urls:
        address = ports.parse_url(url, ports.SCHEMES)
        if address.port and schemes.setdefault(address.netloc, address.scheme) != address.scheme:
            raise ConfigError(
                f"--{flag} has {address.netloc} twice. Unlike etcd, kvnode can't serve clients "
                "with and without TLS on one port: give each URL its own"
            )


def _check_no_shared_port(flag: str, urls: tuple[str, ...]) -> None:
    """Refuses a second address beside 0.0.0.0. Binding it would blame another program."""
    addresses = {url: ports.parse_url(url, (*ports.SCHEMES, "tcp")) for url in urls}
    for (url, address), (other_url, other) in permutations(addresses.items(), 2):
        is_shared = address.port and address.port == other.port and address.host != other.host
        if is_shared and address.host in ports.ANY_HOSTS:
            raise ConfigError(
                f"--{flag}: {url} already listens on all IPv4 and IPv6 addresses: "
                f"remove {other_url}"
            )


def _check_security(config: Config) -> None:
    config.client_tls.check()
    config.peer_tls.check()
    if bool(config.zmq_key_file) != bool(config.zmq_allowed_keys_file):
        raise ConfigError("--zmq-key-file and --zmq-allowed-keys-file must be set together")
    for url in config.listen_zmq_urls:
        exposed = not ports.parse_url(url, ("tcp",)).is_loopback
        if exposed and not (config.zmq_key_file or config.zmq_insecure):
            raise ConfigError(
                f"--listen-zmq-urls {url}: other machines could read and write everything there: "
                "set --zmq-key-file and --zmq-allowed-keys-file, or --zmq-insecure to allow that"
            )
    oldest = config.tls_min_version
    newest = config.tls_max_version
    if newest and newest < oldest:
        raise ConfigError(f"--tls-max-version {newest} is below --tls-min-version {oldest}")
    if config.cipher_suites and oldest == "TLS1.3":
        raise ConfigError("--cipher-suites applies only to TLS1.2, which is disabled: leave it out")
