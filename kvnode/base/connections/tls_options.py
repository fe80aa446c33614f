"""TLS settings, in the same form for client and peer connections."""

from typing import NamedTuple

from kvnode.base.connections.ports import has_tls
from kvnode.base.errors import ConfigError


class TlsOptions(NamedTuple):
    """The `..._file` fields are paths, or "" if they are not set."""

    prefix: str
    """The prefix of the flag names: "" or "peer-"."""
    cert_file: str
    key_file: str
    client_cert_file: str
    """The certificate for outgoing connections, if it differs from `cert_file`."""
    client_key_file: str
    auto: bool
    """Whether `cert_file` is self-signed by the node, so that nobody can verify it."""
    cert_auth: bool
    trusted_ca_file: str
    crl_file: str
    allowed_cn: tuple[str, ...]
    allowed_hostname: tuple[str, ...]
    cipher_suites: tuple[str, ...]
    min_version: str
    max_version: str
    checks_addresses: bool
    """Whether an incoming connection's certificate must cover its source address."""
    urls: tuple[str, ...]
    """The URLs to listen on."""
    validity_years: int

    @property
    def used(self) -> bool:
        """Whether any URL uses TLS."""
        return any(map(has_tls, self.urls))

    @property
    def requires_certificates(self) -> bool:
        """Whether incoming connections must present a certificate."""
        return self.cert_auth or bool(self.trusted_ca_file)

    def check(self) -> None:
        """Raises ConfigError if the settings conflict."""
        prefix = self.prefix
        if self.used and not (self.cert_file and self.key_file):
            raise ConfigError(
                f"a URL uses TLS: set --{prefix}cert-file and --{prefix}key-file, or "
                f"--{prefix}auto-tls for a self-signed certificate"
            )
        if bool(self.client_cert_file) != bool(self.client_key_file):
            client = f"--{prefix}client"
            raise ConfigError(f"{client}-cert-file and {client}-key-file must be set together")
        if self.allowed_cn and self.allowed_hostname:
            allowed = f"--{prefix or 'client-'}cert-allowed"
            raise ConfigError(f"{allowed}-cn and {allowed}-hostname can't be set together")
