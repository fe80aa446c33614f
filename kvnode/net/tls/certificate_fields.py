"""Reads certificates and revocation lists, as leniently as Go and OpenSSL do.

The X.509 classes of `cryptography` are stricter. They fail if any extension is not strict DER, such
as an explicit CA:FALSE, if any part of a name is in Latin-1 or unsorted, or if a time has a zone's
offset. They also warn that they will refuse the serial number 0, which etcd accepts. So this module
decodes the fields that kvnode needs. Their layout is in RFC 5280, sections 4.1 and 5.1. All
functions raise ValueError for malformed input. None checks a signature.
"""

import re
from base64 import b64decode
from collections.abc import Iterator
from datetime import datetime
from functools import lru_cache
from ipaddress import ip_address
from typing import Annotated, NamedTuple

from cryptography import x509
from cryptography.hazmat import asn1

from kvnode.base.connections.peer_certificate import Certificate

CACHED_CERTIFICATES = 32
"""Handshakes repeat certificates: those of the CAs, and the one that a program's replicas share."""
SEQUENCE = b"\x30"
UTC_TIME = b"\x17"
GENERALIZED_TIME = b"\x18"
DNS_NAME = b"\x82"
IP_ADDRESS = b"\x87"
ENCODINGS = {b"\x14": "latin-1", b"\x1c": "utf-32-be", b"\x1e": "utf-16-be"}
"""The string types that are not UTF-8, by tag."""
TIME = re.compile(r"(\d{8})(\d{4}(?:\d\d)?(?:Z|[+-]\d{4}))")
"""Matches a date, and a time of day with its zone. Unlike DER, Go needs no seconds and no Z."""
REVOCATION_LIST = re.compile(rb"\x02?\x30(?P<issuer>\x30)[\x17\x18]{1,2}(?P<entries>\x30)?\xa0?")
"""The tags of a list's version, algorithm, issuer, times of updates, entries and extensions."""
PEM_BLOCK = re.compile(
    rb"-----BEGIN ([^\n]*?)-----\s*+(?:[^\n:]*:[^\n]*\n)*+([A-Za-z0-9+/=\s]*+)-----END \1-----"
)
"""Matches a block's label, and its body without header lines such as `Comment: x`."""


class CertificateFields(NamedTuple):
    """A certificate's DER, and some of its fields. The names and the public key are in DER too."""

    der: bytes
    serial_number: int
    issuer: bytes
    subject: bytes
    public_key: bytes
    expiry: datetime


@asn1.sequence
class _Attribute:
    oid: x509.ObjectIdentifier
    value: asn1.TLV


@asn1.sequence
class _Extension:
    oid: x509.ObjectIdentifier
    critical: bool | None
    value: bytes


@asn1.sequence
class _Validity:
    start: asn1.TLV
    end: asn1.TLV


@asn1.sequence
class _CertificateBody:
    version: Annotated[int | None, asn1.Explicit(0)]
    serial_number: int
    algorithm: asn1.TLV
    issuer: asn1.TLV
    validity: _Validity
    subject: asn1.TLV
    public_key: asn1.TLV
    issuer_id: Annotated[bytes | None, asn1.Implicit(1)]
    subject_id: Annotated[bytes | None, asn1.Implicit(2)]
    extensions: Annotated[list[_Extension] | None, asn1.Explicit(3)]


@asn1.sequence
class _Revocation:
    serial_number: int
    date: asn1.TLV
    extensions: list[_Extension] | None


@asn1.sequence
class _Signed:
    body: asn1.TLV
    algorithm: asn1.TLV
    signature: asn1.BitString


def pem_blocks(data: bytes, *labels: bytes) -> list[bytes]:
    """Returns the DER of each block in a PEM file that has one of these labels.

    A broken one is an error. To skip it could admit the certificates that it revokes.
    """
    blocks = [b64decode(body) for label, body in PEM_BLOCK.findall(data) if label in labels]
    if len(blocks) != sum(data.count(b"-----BEGIN %s-----" % label) for label in labels):
        raise ValueError("a PEM block is cut off, corrupt or commented out")
    return blocks


@lru_cache(maxsize=CACHED_CERTIFICATES)
def decode_certificate(der: bytes) -> CertificateFields:
    body = asn1.decode_der(_Signed, der).body.parse(_CertificateBody)
    return CertificateFields(
        der,
        body.serial_number,
        issuer=asn1.encode_der(body.issuer),
        subject=asn1.encode_der(body.subject),
        public_key=asn1.encode_der(body.public_key),
        expiry=_decode_time(body.validity.end),
    )


def decode_pem_certificates(data: bytes) -> list[CertificateFields]:
    """Returns the certificates in a PEM file, which must have at least one."""
    blocks = pem_blocks(data, b"CERTIFICATE", b"X509 CERTIFICATE")
    if not blocks:
        raise ValueError("it contains no certificate in PEM")
    return [decode_certificate(der) for der in blocks]


def decode_revocation_list(der: bytes) -> tuple[bytes, set[int]]:
    """Returns the issuer's name in DER, and the serial numbers of the revoked certificates."""
    fields = asn1.decode_der(list[asn1.TLV], asn1.encode_der(asn1.decode_der(_Signed, der).body))
    # `asn1` can't skip an optional time without judging it, so the fields are told by their tags.
    layout = REVOCATION_LIST.fullmatch(b"".join(field.tag_bytes[:1] for field in fields))
    if not layout:
        raise ValueError("it does not have the fields of one")
    issuer = fields[layout.start("issuer")]
    entries = (
        _members(fields[layout.start("entries")], list[_Revocation]) if layout["entries"] else []
    )
    return asn1.encode_der(issuer), {entry.serial_number for entry in entries}


@lru_cache(maxsize=CACHED_CERTIFICATES)
def names_of(der: bytes) -> Certificate:
    """Returns the common names, host names and addresses, for base/connections/peer_certificate."""
    body = asn1.decode_der(_Signed, der).body.parse(_CertificateBody)
    parts = asn1.decode_der(list[asn1.TLV], asn1.encode_der(body.subject))
    common = [
        attribute.value
        for part in parts
        for attribute in _members(part, list[_Attribute])
        if attribute.oid == x509.NameOID.COMMON_NAME
    ]
    texts = [bytes(name.data).decode(ENCODINGS.get(name.tag_bytes, "utf-8")) for name in common]
    return {
        "subject": tuple((("commonName", text),) for text in texts),
        "subjectAltName": tuple(_alternative_names(body.extensions or [])),
    }


def _members[Members](container: asn1.TLV, kind: type[Members]) -> Members:
    """Decodes a SEQUENCE, or a SET as if it were one, because only a SET must be sorted."""
    return asn1.decode_der(kind, SEQUENCE + asn1.encode_der(container)[1:])


def _decode_time(time: asn1.TLV) -> datetime:
    text = bytes(time.data).decode("ascii")
    if time.tag_bytes == UTC_TIME:  # Its two digits mean the years 1950 to 2049.
        text = ("20" if text < "50" else "19") + text
    if time.tag_bytes not in (UTC_TIME, GENERALIZED_TIME) or not (match := TIME.fullmatch(text)):
        raise ValueError("a time is malformed")
    return datetime.fromisoformat("T".join(match.groups()))


def _alternative_names(extensions: list[_Extension]) -> Iterator[tuple[str, str]]:
    for extension in extensions:
        if extension.oid == x509.SubjectAlternativeName.oid:
            for name in asn1.decode_der(list[asn1.TLV], extension.value):
                if name.tag_bytes == DNS_NAME:
                    yield "DNS", bytes(name.data).decode("ascii")
                elif name.tag_bytes == IP_ADDRESS:
                    yield "IP Address", str(ip_address(bytes(name.data)))
