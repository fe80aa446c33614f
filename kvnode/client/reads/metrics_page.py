"""Reads a member's /metrics."""

from collections import Counter
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from math import inf
from ssl import SSLCertVerificationError

from kvnode.base.connections.ports import parse_url
from kvnode.base.errors import ConfigError
from kvnode.base.limits import MIB
from kvnode.client.credentials import Credentials

_PAGE_BYTES_MAX = 16 * MIB


def read_metrics(
    url: str, credentials: Credentials, timeout: float, *names: str, client_name: str = "kvnode"
) -> str:
    """Returns the lines that start with one of `names`. Parsing all would take long.

    url: a client URL. Like the client, this uses no proxy.
    timeout: how many seconds the member may be silent.
    client_name: what `kvnode top` calls the reader.

    Errors: OSError. CallerError if the certificates can't be loaded.
    """
    try:
        address = parse_url(url, ("http", "https"))
    except ConfigError:
        raise OSError(f"{url} has no /metrics") from None
    try:
        with closing(HTTPConnection(address.host, address.port, timeout)) as connection:
            connection.connect()
            if address.scheme == "https":
                # HTTPSConnection would look for the zone of an address in the certificate.
                connection.sock = credentials.context("http/1.1").wrap_socket(
                    connection.sock, server_hostname=address.tls_host
                )
            connection.request("GET", "/metrics", headers={"User-Agent": client_name})
            response = connection.getresponse()
            page = response.read(_PAGE_BYTES_MAX).decode()
    except SSLCertVerificationError as error:
        raise OSError(f"the certificate of {url} is not trusted: {error.verify_message}") from error
    except (HTTPException, ValueError) as error:
        raise OSError(f"{url}/metrics can't be read: {error!r}") from error
    if response.status != 200:
        raise OSError(f"{url}/metrics has the HTTP status {response.status}")
    return "\n".join(line for line in page.splitlines() if line.startswith(names))


def percentile(buckets: Counter[float], part: float) -> float | None:
    """Estimates a percentile in seconds, as Prometheus does. Returns None without samples."""
    rank = part * buckets[inf]
    lower = 0.0
    below = 0
    for bound, count in sorted(buckets.items()):
        if count >= rank > 0:
            share = (rank - below) / (count - below)
            return lower if bound == inf else lower + (bound - lower) * share
        lower = bound
        below = count
    return None
