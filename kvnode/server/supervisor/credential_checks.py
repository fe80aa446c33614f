"""Reports unusable certificates and keys before any child starts."""

import logging

from kvnode.base.connections.curve_keys import read_keys
from kvnode.config.node_config import Config

log = logging.getLogger("supervisor")


def check_certificates(config: Config) -> None:
    """Creates self-signed certificates, and reports unusable ones before any child starts."""
    clients = config.client_tls
    members = config.peer_tls
    if clients.used or members.cert_file:
        from kvnode.net.tls import certificates  # Loads OpenSSL.

        certificates.check(clients, members)
        certificates.check_separation(clients, members)
    for options in (clients, members):
        if not options.used and (options.cert_file or options.requires_certificates):
            log.warning(
                f"{' '.join(options.urls)}: none of these URLs begins with https://, so "
                "certificates are neither presented nor requested there"
            )


def check_keys(config: Config) -> None:
    """Reads the keys for tokens and for the native port, and raises the error if that fails."""
    if config.auth_token != "simple":
        from kvnode.server.gateway.auth.jwt_tokens import JwtKeys, parse_options

        JwtKeys(parse_options(config.auth_token))
    for path in filter(None, (config.zmq_key_file, config.zmq_allowed_keys_file)):
        read_keys(path)
