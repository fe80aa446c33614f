"""A certificate authority for tests. It writes certificates, keys and revocation lists.

It uses elliptic-curve keys, so issuing ten certificates takes only a few milliseconds.
"""

import datetime
import ipaddress
import ssl
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

SERVER, CLIENT = ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH


@dataclass(frozen=True)
class Certificate:
    """A certificate and its key, as files and as objects."""

    cert: Path
    key: Path
    made: x509.Certificate
    secret: ec.EllipticCurvePrivateKey


def client_context(cafile: Path | str) -> ssl.SSLContext:
    """Returns a context that trusts `cafile`, and behaves the same on every version of Python.

    Since 3.13, Python's default demands extensions that many certificates lack, such as ours.
    """
    context = ssl.create_default_context(cafile=cafile)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def _host(name: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(name))
    except ValueError:
        return x509.DNSName(name)


class Authority:
    """Signs certificates on request. Its own certificate is `root.cert`."""

    def __init__(self, folder: Path, name: str = "ca", root: Certificate | None = None) -> None:
        """For an intermediate authority, `root` is the certificate that its parent signed."""
        self.folder = folder
        self.root = root or self.issue(name, uses=(), is_authority=True, own=True)

    def issue(
        self,
        name: str,
        *,
        uses: Sequence[x509.ObjectIdentifier] = (CLIENT,),
        hosts: Sequence[str] = (),
        days: tuple[float, float] = (-1, 365),
        cn: str | None = None,
        is_authority: bool = False,
        own: bool = False,
        more: Sequence[x509.ExtensionType] = (),
        key: ec.EllipticCurvePrivateKey | None = None,
        critical: Sequence[x509.ExtensionType] = (),
        path_length: int | None = None,
    ) -> Certificate:
        """Issues a certificate and writes NAME.pem and NAME.key.

        `days` is the validity period, relative to now. The common name `cn` defaults to NAME.
        """
        key = key or ec.generate_private_key(ec.SECP256R1())
        common = name if cn is None else cn
        subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common)] if common else [])
        now = datetime.datetime.now(datetime.UTC)
        builder = (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(subject if own else self.root.made.subject)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now + datetime.timedelta(days=days[0]))
            .not_valid_after(now + datetime.timedelta(days=days[1]))
            .add_extension(x509.BasicConstraints(is_authority, path_length), critical=True)
        )
        if uses:
            builder = builder.add_extension(x509.ExtendedKeyUsage(list(uses)), critical=False)
        if hosts:
            names = x509.SubjectAlternativeName(map(_host, hosts))
            builder = builder.add_extension(names, critical=False)
        for extension in (*more, *critical):
            builder = builder.add_extension(extension, critical=extension in critical)
        made = builder.sign(key if own else self.root.secret, hashes.SHA256())
        cert, secret = self.folder / f"{name}.pem", self.folder / f"{name}.key"
        cert.write_bytes(made.public_bytes(serialization.Encoding.PEM))
        secret.write_bytes(
            key.private_bytes(
                serialization.Encoding.PEM,
                serialization.PrivateFormat.PKCS8,
                serialization.NoEncryption(),
            )
        )
        return Certificate(cert, secret, made, key)

    def server(self, name: str = "server", **more: object) -> Certificate:
        """Issues a certificate for a listener on this machine."""
        return self.issue(
            name,
            uses=(SERVER,),
            hosts=("localhost", "127.0.0.1"),
            **more,  # type: ignore[arg-type]
        )

    def member(self, name: str = "member", **more: object) -> Certificate:
        """Issues a peer certificate for this machine, valid as both server and client."""
        wanted = {"uses": (SERVER, CLIENT), "hosts": ("localhost", "127.0.0.1"), **more}
        return self.issue(name, **wanted)  # type: ignore[arg-type]

    def peer_flags(self, own: Certificate | None = None) -> list[str]:
        """Returns the flags that make a member use mutual TLS with its peers."""
        own = own or self.member()
        return [
            f"--peer-cert-file={own.cert}",
            f"--peer-key-file={own.key}",
            "--peer-client-cert-auth",
            f"--peer-trusted-ca-file={self.root.cert}",
        ]

    def revoke(
        self,
        file: Path,
        *revoked: Certificate,
        encoding: serialization.Encoding = serialization.Encoding.DER,
    ) -> Path:
        """Writes the list of revoked certificates."""
        now = datetime.datetime.now(datetime.UTC)
        builder = (
            x509.CertificateRevocationListBuilder()
            .issuer_name(self.root.made.subject)
            .last_update(now)
            .next_update(now + datetime.timedelta(days=1))
        )
        for certificate in revoked:
            builder = builder.add_revoked_certificate(
                x509.RevokedCertificateBuilder()
                .serial_number(certificate.made.serial_number)
                .revocation_date(now)
                .build()
            )
        partial = file.with_suffix(".new")
        partial.write_bytes(builder.sign(self.root.secret, hashes.SHA256()).public_bytes(encoding))
        return partial.rename(file)
