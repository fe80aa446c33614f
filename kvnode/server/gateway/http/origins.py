"""Decides which web pages may call a node.

A browser lets every page send a POST or open a WebSocket to any address, loopback included. It
names the page's origin, such as http://page.example, in the header Origin, which the page can't
forge. Other clients send no Origin, or the address that they connect to, as websocket-client does.
"""

from __future__ import annotations

import re

from kvnode.base.connections.ports import Address, parse_url, valid_addresses
from kvnode.base.errors import ConfigError
from kvnode.config.node_config import Config
from kvnode.server.gateway.http.exchange import Headers, Request

_VARY = (b"vary", b"Origin")
"""Without it, a page could take from the browser's cache what was sent for another origin."""
_CORS: Headers = [
    (b"access-control-allow-headers", b"accept, content-type, authorization"),
    (b"access-control-allow-methods", b"POST, GET, OPTIONS, PUT, DELETE"),
]


class OriginPolicy:
    """Trusts the origins in --cors, those on loopback, and the node's own."""

    def __init__(self, config: Config) -> None:
        self._listed = config.cors
        own = valid_addresses((*config.client_urls, *config.advertise_client_urls))
        self._own = {(address.host, address.port) for address in own}

    def allows(self, request: Request) -> bool:
        """Return whether the request has no origin, or a trusted one."""
        origin = request.header(b"origin")
        if not origin or origin in self._listed or "*" in self._listed:
            return True
        address = _maybe_address(origin)
        if address is None:
            return False
        if address.is_loopback or (address.host, address.port) in self._own:
            return True
        # The node may have other addresses, as behind NAT. But a page's owner can point its name at
        # the node (DNS rebinding), so a name counts only if the node's certificate has proved it.
        is_same_origin = origin == f"{request.scheme}://{request.header(b'host')}"
        return is_same_origin and (request.scheme == "https" or not address.needs_dns)

    def cors_headers(self, request: Request, is_public: bool) -> Headers:
        """Return the headers that tell a browser whether the page may read the response.

        is_public: without --cors, every page may read it.
        """
        allowed = self._listed or (("*",) if is_public or self.allows(request) else ())
        origin = "*" if "*" in allowed else request.header(b"origin")
        if origin not in allowed:
            return [_VARY]
        return [*_CORS, (b"access-control-allow-origin", origin.encode("latin-1")), _VARY]


def _maybe_address(origin: str) -> Address | None:
    """Return None unless it is an HTTP URL. A local file or a sandbox has the origin "null"."""
    if not re.search(r":\d+$", origin):
        origin += ":443" if origin.startswith("https:") else ":80"
    try:
        return parse_url(origin, ("http", "https"))
    except ConfigError:
        return None
