"""Looks up DNS SRV records, from which a new cluster learns its members."""

import copy

from kvnode.base.errors import ConfigError

QUERY_SECONDS = 10.0  # for each name server; dnspython would discard an answer after 2 s
LOOKUP_SECONDS = 30.0


def lookup(service: str, domain: str) -> list[tuple[str, int]]:
    """Returns the sorted (host, port) records of _SERVICE._tcp.DOMAIN, which may be none.

    Blocking: up to LOOKUP_SECONDS. Errors: ConfigError if no name server responds.
    """
    # These imports take at least 0.1 s, and only discovery needs them.
    from dns.exception import DNSException
    from dns.resolver import NXDOMAIN, NoAnswer, get_default_resolver

    name = f"_{service}._tcp.{domain}"
    try:
        resolver = copy.copy(get_default_resolver())  # the application may use it too
        resolver.timeout = QUERY_SECONDS
        records = resolver.resolve(name, "SRV", lifetime=LOOKUP_SECONDS)
    except NXDOMAIN, NoAnswer:
        return []
    except DNSException as error:
        raise ConfigError(f"the DNS records of {name} can't be read: {error}") from None
    return sorted((record.target.to_text(omit_final_dot=True), record.port) for record in records)
