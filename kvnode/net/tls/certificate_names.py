"""Reads the names in a certificate, as leniently as Go and OpenSSL do.

The attributes of `cryptography` fail if any extension is not strict DER, such as an explicit
CA:FALSE, or if any part of a name is in Latin-1. So this module decodes only the fields that it
needs. Their layout is in RFC 5280, section 4.1. All functions raise ValueError for malformed ones.
"""

from collections.abc import Iterator
from functools import lru_cache
from ipaddress import ip_address

from cryptography import x509
from cryptography.hazmat import asn1

from kvnode.base.connections.peer_certificate import Certificate

SEQUENCE = b"\x30"
EXTENSIONS = b"\xa3"
DNS_NAME = b"\x82"
IP_ADDRESS = b"\x87"
ENCODINGS = {b"\x14": "latin-1", b"\x1c": "utf-32-be", b"\x1e": "utf-16-be"}
"""The string types that are not UTF-8, by tag."""
ISSUER, SUBJECT = 1, 3
"""Positions among the signed fields that are sequences."""
UNREADABLE = (
    ValueError,
    TypeError,
    x509.InvalidVersion,
    x509.DuplicateExtension,
    x509.UnsupportedGeneralNameType,
)
"""What `cryptography` raises for a malformed certificate."""


@asn1.sequence
class _Attribute:
    oid: x509.ObjectIdentifier
    value: asn1.TLV


@asn1.sequence
class _Extension:
    oid: x509.ObjectIdentifier
    critical: bool | None
    value: bytes


def _fields(signed: bytes, tag: bytes) -> list[asn1.TLV]:
    return [field for field in asn1.decode_der(list[asn1.TLV], signed) if field.tag_bytes == tag]


def issuer_of(signed: x509.Certificate | x509.CertificateRevocationList) -> bytes:
    """Returns the issuer's encoded name."""
    data = (
        signed.tbs_certificate_bytes
        if isinstance(signed, x509.Certificate)
        else signed.tbs_certlist_bytes
    )
    return bytes(_fields(data, SEQUENCE)[ISSUER].data)


def subject_of(certificate: x509.Certificate) -> bytes:
    """Returns the subject's encoded name."""
    return bytes(_fields(certificate.tbs_certificate_bytes, SEQUENCE)[SUBJECT].data)


@lru_cache(maxsize=32)
def names_of(certificate: x509.Certificate) -> Certificate:
    """Returns the common names, host names and addresses, for base/connections/peer_certificate.

    The result is cached, because the replicas of a program share a certificate, and connect
    together. Decoding it takes about a sixth of a server's handshake.
    """
    signed = certificate.tbs_certificate_bytes
    subject = asn1.encode_der(_fields(signed, SEQUENCE)[SUBJECT])
    parts = asn1.decode_der(list[asn1.SetOf[_Attribute]], subject)
    common = [
        attribute.value
        for part in parts
        for attribute in part.as_list()
        if attribute.oid == x509.NameOID.COMMON_NAME
    ]
    texts = [bytes(name.data).decode(ENCODINGS.get(name.tag_bytes, "utf-8")) for name in common]
    return {
        "subject": tuple((("commonName", text),) for text in texts),
        "subjectAltName": tuple(_alternative_names(signed)),
    }


def _alternative_names(signed: bytes) -> Iterator[tuple[str, str]]:
    for field in _fields(signed, EXTENSIONS):
        for extension in asn1.decode_der(list[_Extension], bytes(field.data)):
            if extension.oid == x509.SubjectAlternativeName.oid:
                for name in _fields(extension.value, DNS_NAME):
                    yield "DNS", bytes(name.data).decode("ascii")
                for address in _fields(extension.value, IP_ADDRESS):
                    yield "IP Address", str(ip_address(bytes(address.data)))
