"""Looks up DNS SRV records, from which server/discovery learns the members of a new cluster."""

from __future__ import annotations

from kvnode.base.errors import ConfigError


def lookup(service: str, domain: str) -> list[tuple[str, int]]:
    """Returns the sorted (host, port) records of _SERVICE._tcp.DOMAIN, which may be none.

    Blocking: up to the resolver's timeout. Errors: ConfigError if no name server responds.
    """
    # These imports take at least 0.1 s, and only discovery needs them.
    from dns.exception import DNSException
    from dns.resolver import NXDOMAIN, NoAnswer, resolve

    name = f"_{service}._tcp.{domain}"
    try:
        records = resolve(name, "SRV")
    except (NXDOMAIN, NoAnswer):
        return []
    except DNSException as error:
        raise ConfigError(f"the DNS records of {name} can't be read: {error}") from None
    return sorted((record.target.to_text(omit_final_dot=True), record.port) for record in records)
