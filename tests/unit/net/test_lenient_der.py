"""Certificates and revocation lists that are not strict DER, but that etcd accepts."""

import ssl
from datetime import UTC, datetime, timedelta, timezone

import pytest
from cryptography import x509
from cryptography.hazmat import asn1
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from kvnode.base.connections.peer_certificate import common_name
from kvnode.net.tls.certificate_fields import decode_certificate, decode_revocation_list
from kvnode.net.tls.certificates import Certificates
from kvnode.net.tls.contexts import new_context
from kvnode.net.tls.handshake import CertificateError, TlsHandshake
from tests.support.config import load
from tests.support.faults.certificate_chains import shake
from tests.support.servers.authority import Authority

SEQUENCE, SET, UTC_TIME, GENERALIZED_TIME = b"\x30", b"\x31", b"\x17", b"\x18"
VALIDITY, SUBJECT = 4, 5
THIS_UPDATE, NEXT_UPDATE, ENTRIES = 3, 4, 5
TIMES = [
    (UTC_TIME, "%y%m%d%H%M%S%z"),
    (UTC_TIME, "%y%m%d%H%M%z"),
    (GENERALIZED_TIME, "%Y%m%d%H%M%S%z"),
]


def element(tag, *parts):
    return tag + asn1.encode_der(b"".join(parts))[1:]


def members(der):
    return [asn1.encode_der(member) for member in asn1.decode_der(list[asn1.TLV], der)]


def signed_again(der, ca, changes):
    """Replaces fields by their positions."""
    body, algorithm, _ = members(der)
    body = element(SEQUENCE, *(changes.get(at, old) for at, old in enumerate(members(body))))
    signature = asn1.BitString(ca.root.secret.sign(body, ec.ECDSA(hashes.SHA256())), 0)
    return element(SEQUENCE, body, algorithm, asn1.encode_der(signature))


def issue(ca, changes):
    own = ca.issue("ann")
    der = signed_again(ssl.PEM_cert_to_DER_cert(own.cert.read_text()), ca, changes)
    own.cert.write_text(ssl.DER_cert_to_PEM_cert(der))
    return own


def attribute(oid, text):
    return element(SEQUENCE, asn1.encode_der(oid), asn1.encode_der(text))


def local_time(tag, form, hours_from_now, zone_hours):
    zone = timezone(timedelta(hours=zone_hours))
    moment = datetime.now(zone) + timedelta(hours=hours_from_now)
    return element(tag, moment.strftime(form).encode())


def admitted_name(ca, client, *flags):
    """Returns the user that a node sees. Errors: CertificateError."""
    server = ca.server()
    config = load(
        "--listen-client-urls=https://127.0.0.1:1",
        f"--cert-file={server.cert}",
        f"--key-file={server.key}",
        f"--trusted-ca-file={ca.root.cert}",
        "--client-cert-auth",
        *flags,
    ).config
    ours = Certificates(config.client_tls)
    incoming = TlsHandshake(ours.context)
    shake(TlsHandshake(new_context(str(client.cert), str(client.key)), "localhost"), incoming)
    ours.check_allowed(incoming)
    return common_name(incoming.certificate)


@pytest.fixture
def ca(tmp_path):
    return Authority(tmp_path)


def test_the_attributes_of_a_name_may_be_unsorted(ca):
    organizations = [attribute(x509.NameOID.ORGANIZATION_NAME, text) for text in "ba"]
    name = attribute(x509.NameOID.COMMON_NAME, "ann")
    for parts in ([organizations, [name]], [[name, *organizations]]):
        subject = element(SEQUENCE, *(element(SET, *part) for part in parts))
        assert admitted_name(ca, issue(ca, {SUBJECT: subject})) == "ann"


def issue_with_offset(ca, tag, form):
    start = element(UTC_TIME, b"200101000000Z")
    return issue(ca, {VALIDITY: element(SEQUENCE, start, local_time(tag, form, 24, 2))})


@pytest.mark.parametrize(("tag", "form"), TIMES)
def test_openssl_refuses_an_expiry_with_an_offset(ca, tag, form):
    with pytest.raises(CertificateError, match="notAfter") as refusal:
        admitted_name(ca, issue_with_offset(ca, tag, form))
    assert "without a zone's offset" in refusal.value.remedy


@pytest.mark.parametrize(("tag", "form"), TIMES)
def test_such_an_expiry_does_no_harm_outside_the_verified_path(ca, tag, form):
    unused = issue_with_offset(ca, tag, form).cert.read_text()
    own = ca.issue("bob")
    for path in own.cert, ca.root.cert:
        path.write_text(path.read_text() + unused)
    assert admitted_name(ca, own) == "bob"


@pytest.mark.parametrize(
    ("tag", "text", "expiry"),
    [
        (UTC_TIME, b"491231230000-0200", datetime(2050, 1, 1, 1, tzinfo=UTC)),
        (UTC_TIME, b"5001010000Z", datetime(1950, 1, 1, tzinfo=UTC)),
        (GENERALIZED_TIME, b"20600101053000+0530", datetime(2060, 1, 1, tzinfo=UTC)),
        (UTC_TIME, b"300101000000", None),
        (UTC_TIME, b"301301000000Z", None),
        (b"\x0c", b"20300101000000Z", None),
    ],
)
def test_the_expiry_is_read(ca, tag, text, expiry):
    own = issue(ca, {VALIDITY: element(SEQUENCE, element(tag, text) * 2)})
    der = ssl.PEM_cert_to_DER_cert(own.cert.read_text())
    if expiry:
        assert decode_certificate(der).expiry == expiry
    else:
        with pytest.raises(ValueError):
            decode_certificate(der)


@pytest.mark.parametrize(("tag", "form"), TIMES)
@pytest.mark.parametrize("has_next_update", [True, False])
def test_a_revocation_list_may_have_offsets(ca, tmp_path, tag, form, has_next_update):
    revoked = ca.issue("bob")
    crl = ca.revoke(tmp_path / "crl", revoked)
    time = local_time(tag, form, -1, 2)
    entry = element(SEQUENCE, asn1.encode_der(revoked.made.serial_number), time)
    changes = {
        THIS_UPDATE: time,
        NEXT_UPDATE: time if has_next_update else b"",
        ENTRIES: element(SEQUENCE, entry),
    }
    crl.write_bytes(signed_again(crl.read_bytes(), ca, changes))
    assert admitted_name(ca, ca.issue("ann"), f"--client-crl-file={crl}") == "ann"
    with pytest.raises(CertificateError, match="revoked"):
        admitted_name(ca, revoked, f"--client-crl-file={crl}")


def test_a_certificate_is_no_revocation_list(ca):
    with pytest.raises(ValueError):
        decode_revocation_list(ssl.PEM_cert_to_DER_cert(ca.root.cert.read_text()))
