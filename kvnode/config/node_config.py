"""A node's configuration: its options (config/options), and the settings that follow from them.

config/loader builds it. Invariant: equal inputs give equal Configs. Nothing here inspects the
machine, except that `log_json` checks for a terminal.
"""

import json
import sys
from dataclasses import dataclass
from typing import Any, NamedTuple

from kvnode.base import limits
from kvnode.base.connections import ports
from kvnode.base.connections.tls_options import TlsOptions
from kvnode.base.errors import ConfigError
from kvnode.base.text.durations import parse_duration
from kvnode.config import memory_plan, option_parsers
from kvnode.config.option_parsers import parse_flag, parse_list
from kvnode.config.options import OptionValues

AUTO_TLS_FOLDER = "fixtures"  # in the data directory, as in etcd


class LogRotation(NamedTuple):
    """When a log file is rotated, and which old files are kept (0: all)."""

    size_bytes: int
    age_days: int = 0
    backups: int = 0
    local_time: bool = False


@dataclass(frozen=True, kw_only=True)
class Config(OptionValues):
    """Durations are in seconds and sizes in bytes, unless config/options gives a unit."""

    listen_zmq_explicit: bool = False
    """Whether the user set --listen-zmq-urls. If so, a busy port is an error."""
    memtable_explicit: bool = False
    """Whether the user set --memtable-bytes. If so, the tables don't grow with the index."""
    machine_bytes: int = 0
    """The machine's memory, or 0 if it is unknown. It sizes the buffers. Unlike a limit, it
    refuses no start, delete or import, because the machine may have swap."""
    gateways_reason: str = "set by --gateways"
    """Why the node has this number of gateways, for the startup log."""

    @property
    def log_json(self) -> bool:
        """Whether this process logs JSON lines."""
        if self.log_format == "auto":
            return not sys.stderr.isatty()
        return self.log_format == "json"

    @property
    def request_seconds(self) -> float:
        """etcd's request timeout."""
        return 5 + 2 * self.election_timeout / 1000

    @property
    def stall_seconds(self) -> float:
        """The stall timeout. It has a minimum, because a fast network makes no disk faster."""
        return max(1.0, self.election_timeout / 1000)

    @property
    def fixed_memory_bytes(self) -> int:
        """The memory of the node's processes without their buffers."""
        uses_crypto = self.client_tls.used or self.peer_tls.used or self.auth_token != "simple"
        return memory_plan.fixed_bytes(self.gateways, uses_crypto)

    @property
    def usable_memory_bytes(self) -> int:
        """The lower of the memory limit and the machine's memory, or 0 if both are unknown."""
        return min(filter(None, (self.memory_limit_bytes, self.machine_bytes)), default=0)

    @property
    def buffers(self) -> memory_plan.BufferSizes:
        """The sizes that fit the memory limit and the machine. Flags override some of them."""
        size = (self.usable_memory_bytes or sys.maxsize) - self.fixed_memory_bytes
        return memory_plan.buffers_within(size, self.gateways)

    @property
    def planned_memory_bytes(self) -> int:
        """The memory of the node if all buffers are full, before the memtables grow."""
        clients = self.gateways * self.gateway_budget.total
        buffers = self.buffers._replace(memtable=self.memtable_bytes, clients=clients)
        return self.fixed_memory_bytes + buffers.total

    @property
    def memtable_growth_bytes(self) -> int:
        """By how much the memtables may grow with the index."""
        if self.memtable_explicit:
            return 0
        return memory_plan.table_growth_within(self.usable_memory_bytes - self.planned_memory_bytes)

    @property
    def delete_bytes_max(self) -> int:
        """The memory that a delete could take if all buffers were empty, or 0 without a limit."""
        return max(0, self.memory_limit_bytes - self.fixed_memory_bytes)

    @property
    def gateway_budget(self) -> memory_plan.GatewayBudget:
        """The thresholds of one gateway. A few of the largest requests always fit."""
        share = self.max_all_clients_bytes // self.gateways
        return memory_plan.GatewayBudget(
            total=max(share, self.max_client_bytes, 16 * self.max_request_bytes),
            client=max(self.max_client_bytes, 4 * self.max_request_bytes),
            deletes=self.delete_bytes_max,
        )

    @property
    def client_urls(self) -> tuple[str, ...]:
        """All URLs that serve gRPC or HTTP."""
        return *self.listen_client_urls, *self.listen_client_http_urls, *self.listen_metrics_urls

    @property
    def client_tls(self) -> TlsOptions:
        """The TLS settings of the client URLs."""
        return self._tls(
            "client",
            self.auto_tls,
            prefix="",
            urls=self.client_urls,
            cert_file=self.cert_file,
            key_file=self.key_file,
            client_cert_file="",
            client_key_file="",
            cert_auth=self.client_cert_auth,
            trusted_ca_file=self.trusted_ca_file,
            crl_file=self.client_crl_file,
            allowed_cn=self.client_cert_allowed_cn,
            allowed_hostname=self.client_cert_allowed_hostname,
            checks_addresses=False,
        )

    @property
    def peer_tls(self) -> TlsOptions:
        """The TLS settings for connections between members."""
        return self._tls(
            "peer",
            self.peer_auto_tls,
            prefix="peer-",
            urls=self.listen_peer_urls,
            cert_file=self.peer_cert_file,
            key_file=self.peer_key_file,
            client_cert_file=self.peer_client_cert_file,
            client_key_file=self.peer_client_key_file,
            cert_auth=self.peer_client_cert_auth,
            trusted_ca_file=self.peer_trusted_ca_file,
            crl_file=self.peer_crl_file,
            allowed_cn=self.peer_cert_allowed_cn,
            allowed_hostname=self.peer_cert_allowed_hostname,
            checks_addresses=not self.peer_skip_client_san_verification,
        )

    def _tls(self, folder: str, auto: bool, **own: Any) -> TlsOptions:
        """Combines the client or peer settings in `own` with the settings that both share."""
        auto = auto and not own["cert_file"] and not own["key_file"]
        if auto:
            path = f"{self.data_dir}/{AUTO_TLS_FOLDER}/{folder}"
            own |= {"cert_file": f"{path}/cert.pem", "key_file": f"{path}/key.pem"}
        return TlsOptions(
            auto=auto,
            cipher_suites=self.cipher_suites,
            min_version=self.tls_min_version,
            max_version=self.tls_max_version,
            validity_years=self.self_signed_cert_validity,
            **own,
        )

    def compaction(self) -> tuple[str, float]:
        """Returns the mode, and the seconds, revisions or bytes that it keeps. An amount of 0
        turns automatic compaction off."""
        mode = self.auto_compaction_mode
        text = self.auto_compaction_retention
        try:
            if text.startswith("-"):
                raise ValueError("can't be negative; 0 keeps all history")
            if mode == "size":
                # A duration that is left from another mode, such as 1 or 5m, must not be a size.
                if text != "0" and not text.endswith(("B", "i")):
                    raise ValueError(
                        "must be a size such as 256MiB in mode size. For a duration, "
                        "set --auto-compaction-mode=periodic"
                    )
                return mode, option_parsers.parse_size(text)
            if text.isdigit():
                return mode, float(text) * (3600 if mode == "periodic" else 1)
            if mode == "revision":
                raise ValueError("must be a count of revisions in mode revision")
            return mode, parse_duration(text)
        except ValueError as error:
            raise ConfigError(f'--auto-compaction-retention "{text}": {error}') from None

    def rotation(self) -> LogRotation | None:
        """Returns the settings for log rotation, or None if it is off."""
        if not self.enable_log_rotation:
            return None
        text = self.log_rotation_config_json
        try:
            raw = {key.lower(): value for key, value in json.loads(text).items()}
            size_mib = option_parsers.parse_natural(raw.get("maxsize", 0)) or 100
            return LogRotation(
                size_bytes=size_mib * limits.MIB,
                age_days=option_parsers.parse_natural(raw.get("maxage", 0)),
                backups=option_parsers.parse_natural(raw.get("maxbackups", 0)),
                local_time=parse_flag(raw.get("localtime", False)),
            )
        except ValueError, AttributeError:
            raise ConfigError(
                f"--log-rotation-config-json '{text}': must be a JSON object such as "
                '{"maxsize": 100, "maxage": 30, "maxbackups": 5}'
            ) from None

    def cluster_members(self) -> dict[str, list[str]]:
        """Parses --initial-cluster into peer URLs by name. A name may appear several times. It is
        empty for members that were added but have not started, as `member add` prints them.

        Errors: ConfigError. Loading doesn't check this flag, because a member with data ignores it.
        """
        members: dict[str, list[str]] = {}
        for part in parse_list(self.initial_cluster):
            name, _, url = part.partition("=")
            if not url:
                raise ConfigError(f'--initial-cluster: "{part}" is not NAME=PEER-URL')
            members.setdefault(name, []).append(ports.plain_url(url))
        if self.name not in members:
            raise ConfigError(
                f'--initial-cluster has no member named "{self.name}": add '
                f"{self.name}=PEER-URL, or correct --name"
            )
        _check_peers(members)
        return members


def _check_peers(members: dict[str, list[str]]) -> None:
    """Checks that each URL of --initial-cluster is valid and belongs to only one member."""
    owners: dict[str, str] = {}
    for name, urls in members.items():
        for url in urls:
            ports.parse_url(url, ports.SCHEMES)
            (canonical,) = ports.canonical_urls([url])
            if (owner := owners.setdefault(canonical, name)) != name:
                raise ConfigError(
                    f"--initial-cluster has {url} for {owner} and for {name}: each member "
                    "needs a URL of its own"
                )
