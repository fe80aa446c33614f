"""The banner that the supervisor prints once all processes are ready.

On a terminal it is a few lines that end with etcd's own message (READY), for which scripts wait. In
a JSON log that message is followed by one record with the same facts. The example commands can be
pasted unchanged.
"""

import logging
import os
import shlex
import shutil
import sys

from kvnode import __version__
from kvnode.base.connections.ports import ANY_HOSTS, DEFAULT_ENDPOINT, SCHEMES, has_tls, parse_url
from kvnode.base.text.phrases import READY
from kvnode.config.node_config import Config

log = logging.getLogger("supervisor")


def command() -> str:
    """Returns the shell command that starts this program from the current directory."""
    script = os.path.abspath(os.path.join(os.path.dirname(sys.executable), "kvnode"))
    if not os.path.exists(script):
        return f"{shlex.quote(sys.executable)} -m kvnode"
    on_path = shutil.which("kvnode")
    if on_path is not None and os.path.realpath(on_path) == os.path.realpath(script):
        return "kvnode"
    near = os.path.relpath(script)
    return shlex.quote(script if near.startswith("..") else near)


def reachable(url: str) -> str:
    """Returns the endpoint at which a client on this machine reaches the listener `url`."""
    address = parse_url(url, (*SCHEMES, "tcp"))
    if address.host not in ANY_HOSTS:
        return url
    loopback = "[::1]" if address.host == "::" else "127.0.0.1"
    return f"tcp://{loopback}:{address.port}"


def is_local(url: str) -> bool:
    """True if nothing outside this machine can reach the listener `url`."""
    return parse_url(url, (*SCHEMES, "tcp")).is_loopback


def native_port_warning(config: Config, listeners: list[str], users: bool) -> str:
    """Returns a warning if the native port lets clients bypass required certificates, or ""."""
    if users or config.zmq_key_file or not (listeners and config.client_tls.requires_certificates):
        return ""
    return (
        f"the native port {' '.join(listeners)} accepts clients without a certificate or key: "
        "set --zmq-key-file and --zmq-allowed-keys-file"
    )


def peer_port_warning(config: Config) -> str:
    """Returns a warning if other machines can act as members without a certificate, or ""."""
    peers = config.peer_tls
    unprotected = [
        url
        for url in peers.urls
        if not is_local(url) and not (has_tls(url) and peers.requires_certificates)
    ]
    if not unprotected:
        return ""
    return (
        f"whoever reaches {' '.join(unprotected)} can act as a member, which needs no login: use "
        "https:// peer URLs with --peer-trusted-ca-file, or a firewall"
    )


def security(config: Config, listeners: list[str], users: bool) -> str:
    """Describes who can access the node, in capitals if it is open to other machines.

    `listeners` are the native URLs. `users` is true if clients have to log in.
    """
    urls = [*config.listen_client_urls, *config.listen_client_http_urls]
    keyless = [] if config.zmq_key_file else listeners
    if users:
        plain = [url for url in urls + keyless if not has_tls(url)]
        if all(map(is_local, plain)):
            return "clients log in as users"
        return f"clients log in as users, but NO TLS on {' '.join(plain)}"
    requires_certificates = config.client_tls.requires_certificates
    # These URLs accept clients without any credentials.
    unprotected = [url for url in keyless + urls if not (requires_certificates and has_tls(url))]
    if not unprotected:
        return "clients need a certificate or a key"
    if all(map(is_local, [*listeners, *urls])) and not requires_certificates:
        return "no authentication: reachable from this machine only"
    if all(map(is_local, unprotected)):
        return f"no authentication on {' '.join(unprotected)}, which only this machine reaches"
    if all(is_local(url) for url in unprotected if not has_tls(url)):
        return "TLS, but NO AUTHENTICATION, and reachable from other machines"
    return "NO TLS, NO AUTHENTICATION, and reachable from other machines"


def announce(
    config: Config,
    member: int,
    cluster: int,
    data: str,
    listeners: list[str],
    took_seconds: float,
    users: bool,
) -> None:
    """Prints the banner on standard output, or logs it if the log format is JSON."""
    warnings = native_port_warning(config, listeners, users), peer_port_warning(config)
    for warning in filter(None, warnings):
        log.warning(warning)
    if config.log_json:
        log.info(READY)
        fields = {
            "version": __version__,
            "name": config.name,
            "member-id": f"{member:x}",
            "cluster-id": f"{cluster:x}",
            "data-dir": data,
            "listen-client-urls": list(config.listen_client_urls),
            "listen-zmq-urls": listeners,
            "gateways": config.gateways,
            "gateways-reason": config.gateways_reason,
            "security": security(config, listeners, users),
            "took-seconds": round(took_seconds, 3),
        }
        log.info("ready", extra={"fields": fields})
        return
    lines = [
        f"kvnode {__version__}",
        f"  member     {config.name} {member:x}, cluster {cluster:x}",
        f"  data       {data}",
        f"  etcd API   {' '.join(config.listen_client_urls)}",
        f"  zmq        {' '.join(listeners) or 'not served'}",
        f"  gateways   {config.gateways} ({config.gateways_reason})",
        f"  security   {security(config, listeners, users)}",
    ]
    if listeners:
        endpoint = reachable(listeners[0])
        start = command() + ("" if endpoint == DEFAULT_ENDPOINT else f" --endpoints {endpoint}")
        lines += ["", "Try, in another terminal:"]
        lines += [f"  {start} {args}" for args in ("put greeting hello", "get greeting", "status")]
    try:
        print("\n".join([*lines, "", READY]), flush=True)
    except OSError as error:
        log.warning(f"{READY}, but can't print that: {error.strerror}")
