"""Creates keys and certificates in memory.

An `Authority` adds all extensions that RFC 5280 requires, since Python 3.13 checks them by default.

Invariant: a CA's name and key ID follow from its key. So a renewed CA accepts the old certificates,
the old CA accepts the new ones, and no two CAs have the same name.
"""

from collections.abc import Iterable
from datetime import datetime, timedelta
from ipaddress import ip_address

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes as PublicKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

PrivateKey = ec.EllipticCurvePrivateKey
_BACKDATING = timedelta(days=1)  # another machine's clock may be behind


def new_key() -> PrivateKey:
    return ec.generate_private_key(ec.SECP256R1())


def encode_key(key: PrivateKey) -> bytes:
    """Returns a key in PEM format, without a password."""
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def alternative_names(hosts: Iterable[str]) -> x509.SubjectAlternativeName:
    """Returns the extension that lists these host names and IP addresses."""

    def name_of(host: str) -> x509.GeneralName:
        try:
            return x509.IPAddress(ip_address(host))
        except ValueError:
            return x509.DNSName(host)

    return x509.SubjectAlternativeName(map(name_of, sorted(hosts)))


def lifetime_of(certificate: x509.Certificate) -> timedelta:
    """Returns the time for which an `Authority` has signed a certificate."""
    return certificate.not_valid_after_utc - certificate.not_valid_before_utc - _BACKDATING


class Authority:
    """A certificate authority (CA) that signs at the time `now`. `label` is a part of its name."""

    def __init__(self, label: str, key: PrivateKey, now: datetime) -> None:
        self._key = key
        self._now = now
        self.id = x509.SubjectKeyIdentifier.from_public_key(key.public_key()).digest[:8].hex()
        self.name = _subject(f"kvnode {label} {self.id}")

    def sign_itself(self, end: datetime) -> x509.Certificate:
        """Returns the CA's own certificate. It can sign revocation lists, but no further CAs."""
        builder = self._builder(self.name, self._key.public_key(), end, is_ca=True)
        return builder.sign(self._key, hashes.SHA256())

    def sign(
        self,
        name: str,
        key: PublicKey,
        hosts: set[str],
        uses: Iterable[x509.ObjectIdentifier],
        end: datetime,
    ) -> x509.Certificate:
        """Returns a certificate with the common name `name`. `uses` are its extended key usages."""
        builder = self._builder(_subject(name), key, end, is_ca=False)
        builder = builder.add_extension(x509.ExtendedKeyUsage(uses), critical=False)
        if hosts:
            builder = builder.add_extension(alternative_names(hosts), critical=False)
        return builder.sign(self._key, hashes.SHA256())

    def has_signed(self, der: bytes) -> bool:
        try:
            certificate = x509.load_der_x509_certificate(der)
            self._key.public_key().verify(
                certificate.signature, certificate.tbs_certificate_bytes, ec.ECDSA(hashes.SHA256())
            )
        except InvalidSignature, ValueError, x509.InvalidVersion:
            return False
        return certificate.issuer == self.name

    def _builder(
        self, subject: x509.Name, key: PublicKey, end: datetime, is_ca: bool
    ) -> x509.CertificateBuilder:
        usage = x509.KeyUsage(
            digital_signature=not is_ca,
            key_cert_sign=is_ca,
            crl_sign=is_ca,
            content_commitment=False,
            key_encipherment=False,
            data_encipherment=False,
            key_agreement=False,
            encipher_only=False,
            decipher_only=False,
        )
        issuer_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        return (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(self.name)
            .public_key(key)
            .serial_number(x509.random_serial_number())
            .not_valid_before(self._now - _BACKDATING)
            .not_valid_after(end)
            .add_extension(x509.BasicConstraints(is_ca, 0 if is_ca else None), critical=True)
            .add_extension(usage, critical=True)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
            .add_extension(issuer_id, critical=False)
        )


def _subject(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, common_name)])
