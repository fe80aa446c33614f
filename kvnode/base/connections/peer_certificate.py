"""Reads the identity of the other side of a TLS connection from its certificate.

A certificate is the dictionary that net/tls/certificate_fields returns: {"subject": ...,
"subjectAltName": ...}, in the form of `ssl`'s getpeercert(). It is None if there is no certificate.
"""

from collections.abc import Mapping
from ipaddress import ip_address
from itertools import chain
from typing import Any

Certificate = Mapping[str, Any]


def common_name(certificate: Certificate | None) -> str:
    """Returns the common name, or "". If there are several, the last one counts, as in etcd."""
    if certificate is None:
        return ""
    attributes: dict[str, str] = dict(chain(*certificate.get("subject", ())))
    return attributes.get("commonName", "")


def named_user(cert_auth: bool, certificate: Certificate | None) -> str:
    """Returns the user named in a client's certificate, or "" without --client-cert-auth."""
    return common_name(certificate) if cert_auth else ""


def is_for(certificate: Certificate, host: str) -> bool:
    """Returns whether the certificate covers an IP address or name. `*.` matches one label."""
    entries = certificate.get("subjectAltName", ())
    try:
        address = ip_address(host.strip("[]"))
    except ValueError:
        host = host.lower().rstrip(".")
        first, _, rest = host.partition(".")
        names = {name.lower().rstrip(".") for kind, name in entries if kind == "DNS"}
        return host in names or bool(first and rest and f"*.{rest}" in names)
    return any(kind == "IP Address" and ip_address(ip.strip()) == address for kind, ip in entries)
