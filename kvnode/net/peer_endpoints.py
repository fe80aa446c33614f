"""Maps peer URLs to the ZeroMQ endpoints that net/peer_sockets binds and connects to.

ZeroMQ handles http:// and unix:// URLs itself. URLs with TLS go through `tls_links.TlsLinks`, which
is started on first use.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import TYPE_CHECKING

from kvnode.base.errors import ConfigError
from kvnode.base.ports import SCHEMES, has_tls, parse_url, valid_addresses, zmq_endpoint
from kvnode.base.tls_options import TlsOptions

if TYPE_CHECKING:
    from kvnode.net.tls_links import TlsLinks

# libzmq gives other characters a meaning, such as `;` and `*`, and Python's resolver raises
# UnicodeError for an empty or long label.
_HOST_NAME = re.compile(r"(?=.{1,254}$)([\w-]{1,63}(\.|$))+", re.ASCII)


class PeerEndpoints:
    """The peer endpoints of one process."""

    def __init__(self, options: TlsOptions | None = None, folder: str = "") -> None:
        """URLs with TLS need `options`, and a private `folder` for Unix sockets."""
        self.options = options
        self.folder = folder
        self.links: TlsLinks | None = None

    def for_connect(self, url: str) -> str:
        """Returns the endpoint that leads to the member at `url`. Errors: ConfigError, OSError."""
        address = parse_url(url, SCHEMES)
        if address.needs_dns and not _HOST_NAME.fullmatch(address.host):
            raise ConfigError(f'"{url}" has no valid host name')
        return self._links().tunnel_to(address) if has_tls(url) else zmq_endpoint(address)

    def for_bind(self, url: str) -> str:
        """Returns the endpoint at which connections to `url` arrive."""
        if self.options is not None and self.options.cert_file:
            self._links()   # start now rather than when the first member switches to https://
        return self._links().listen(url) if has_tls(url) else zmq_endpoint(parse_url(url, SCHEMES))

    def keep(self, urls: Iterable[str]) -> None:
        """Removes the TLS tunnels to all other URLs."""
        if self.links is not None:
            self.links.keep(set(valid_addresses(urls)))

    def _links(self) -> TlsLinks:
        if self.links is None:
            from kvnode.net.tls_links import TlsLinks  # load OpenSSL only when it is needed

            if self.options is None:
                raise ConfigError("a peer URL uses TLS, but TLS between members is not configured")
            self.links = TlsLinks(self.options, self.folder)
        return self.links

    def close(self) -> None:
        """Stops the TLS threads if they are running."""
        if self.links is not None:
            self.links.close()
            self.links = None
