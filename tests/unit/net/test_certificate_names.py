"""Names are read from certificates that `cryptography`'s own attributes refuse."""

from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from kvnode.base.connections.peer_certificate import common_name
from kvnode.net.tls.certificate_names import issuer_of, names_of, subject_of
from tests.support.servers.authority import Authority


@pytest.mark.parametrize(
    ("encoded", "name"),
    [
        (b"\x0c\x04m\xc3\xbcl", "mül"),
        (b"\x14\x04m\xfcll", "müll"),
        (b"\x1e\x04\x00m\x00\xfc", "mü"),
        (b"\x13\x04root", "root"),
        (b"\x0c\x04ro\x00t", "ro\0t"),
    ],
)
def test_string_types(tmp_path: Path, encoded: bytes, name: str) -> None:
    der = Authority(tmp_path).issue("name").made.public_bytes(Encoding.DER)
    changed = x509.load_der_x509_certificate(der.replace(b"\x0c\x04name", encoded))
    assert common_name(names_of(changed)) == name


def test_only_the_subject_and_its_alternative_names_count(tmp_path: Path) -> None:
    ca = Authority(tmp_path)
    issuer_names = x509.IssuerAlternativeName([x509.DNSName("issuer.example")])
    own = ca.member(cn="", hosts=("a.example", "::1"), more=[issuer_names])
    assert names_of(own.made) == {
        "subject": (),
        "subjectAltName": (("DNS", "a.example"), ("IP Address", "::1")),
    }
    revoked = x509.load_der_x509_crl(ca.revoke(tmp_path / "crl", own).read_bytes())
    assert issuer_of(own.made) == issuer_of(revoked) == subject_of(ca.root.made)
    assert subject_of(own.made) != subject_of(ca.root.made)
