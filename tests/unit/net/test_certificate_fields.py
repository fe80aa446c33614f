"""Names are read from certificates that `cryptography`'s own attributes refuse."""

from contextlib import suppress
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from kvnode.base.connections.peer_certificate import common_name
from kvnode.net.tls.certificate_fields import (
    decode_certificate,
    decode_revocation_list,
    names_of,
    pem_blocks,
)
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
    changed = der.replace(b"\x0c\x04name", encoded)
    assert common_name(names_of(changed)) == name


def test_only_the_subject_and_its_alternative_names_count(tmp_path: Path) -> None:
    ca = Authority(tmp_path)
    issuer_names = x509.IssuerAlternativeName([x509.DNSName("issuer.example")])
    own = ca.member(cn="", hosts=("a.example", "::1"), more=[issuer_names])
    assert names_of(own.made.public_bytes(Encoding.DER)) == {
        "subject": (),
        "subjectAltName": (("DNS", "a.example"), ("IP Address", "::1")),
    }


@pytest.mark.parametrize("days", [1, 36500])  # dates from 2050 on have another type
def test_the_fields_are_those_that_cryptography_reads(tmp_path: Path, days: int) -> None:
    ca = Authority(tmp_path)
    own = ca.member(days=(-1, days))
    made, der = own.made, own.made.public_bytes(Encoding.DER)
    issuer, subject = made.issuer.public_bytes(), made.subject.public_bytes()
    key = made.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    expected = der, made.serial_number, issuer, subject, key, made.not_valid_after_utc
    assert decode_certificate(der) == expected
    for revoked in ([], [own]):
        crl = ca.revoke(tmp_path / "crl", *revoked).read_bytes()
        assert decode_revocation_list(crl) == (issuer, {made.serial_number for _ in revoked})


def test_malformed_input_raises_only_value_error(tmp_path: Path) -> None:
    ca = Authority(tmp_path)
    own = ca.member()
    der, crl = own.made.public_bytes(Encoding.DER), ca.revoke(tmp_path / "crl", own).read_bytes()
    for decode, data in ((decode_certificate, der), (names_of, der), (decode_revocation_list, crl)):
        for at in range(len(data)):
            with pytest.raises(ValueError):
                decode(data[:at])
            for byte in (b"\x00", b"0", b"9", b"\xff"):
                with suppress(ValueError):
                    decode(data[:at] + byte + data[at + 1 :])


BLOCK = b"-----BEGIN X509 CRL-----\nYWJj\n-----END X509 CRL-----\n"


@pytest.mark.parametrize(
    "before",
    [
        b"",
        b"\xef\xbb\xbf",
        b"# no -----BEGIN CERTIFICATE----- blocks here\n",
        b"-----BEGIN CERTIFICATE-----\nYWJj\n",
        b"-----BEGIN CERTIFICATE-----\nYWJj\n-----END CERTIFICATE-----",
    ],
)
@pytest.mark.parametrize("line_end", [b"\n", b"\r\n"])
def test_other_text_hides_no_block(before, line_end):
    data = (before + BLOCK.rstrip() + BLOCK).replace(b"\n", line_end)
    assert pem_blocks(data, b"X509 CRL") == [b"abc", b"abc"]


@pytest.mark.parametrize(
    "broken",
    [
        BLOCK[:27],
        BLOCK.replace(b"END X509 CRL", b"END CERTIFICATE"),
        BLOCK.replace(b"YWJj", b"YW*Jj"),
        b"".join(b"#" + line for line in BLOCK.splitlines(keepends=True)),
    ],
)
def test_a_broken_block_is_refused_beside_a_good_one(broken):
    for data in broken + BLOCK, BLOCK + broken:
        with pytest.raises(ValueError, match="cut off, corrupt or commented out"):
            pem_blocks(data, b"X509 CRL")
