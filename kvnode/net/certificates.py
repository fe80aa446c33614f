"""Loads the certificate files that etcd's TLS flags name, and decides which clients are accepted.

`Certificates` serves the gateway's listeners, and `PeerCertificates` serves net/tls_links. The
supervisor calls `check` to report unusable files before it starts any process. `self_signed`
implements --auto-tls and --peer-auto-tls.

Invariants:
  1. If changed files can't be used, the previous certificates stay in use and a warning is logged.
  2. Session tickets are disabled when client certificates are required. A ticket would outlive the
     CA and the revocation list under which its client was accepted.

OpenSSL checks signatures, dates and key usage. This module checks revocation as etcd does: by
serial number, regardless of the list's signer and age.
"""

from __future__ import annotations

import datetime
import ipaddress
import logging
import os
import re
import ssl
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, TypeVar

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from kvnode.base.ciphers import openssl_list
from kvnode.base.errors import ConfigError
from kvnode.base.file_state import file_state
from kvnode.base.peer_certificate import Certificate, common_name, is_for
from kvnode.base.ports import SCHEMES, parse_url
from kvnode.base.tls_options import TlsOptions

log = logging.getLogger("tls")

VERSIONS = {"TLS1.2": ssl.TLSVersion.TLSv1_2, "TLS1.3": ssl.TLSVersion.TLSv1_3}
WARN_SECONDS = 30 * 86400.0
WARN_AGAIN_SECONDS = 86400.0
LOAD_TIMEOUT_SECONDS = 20.0
RETRY_SECONDS = 0.5
CERTIFICATE_ERRORS = ("CERTIFICATE_VERIFY_FAILED", "PEER_DID_NOT_RETURN_A_CERTIFICATE")
_PEM_CRL = re.compile(b"-----BEGIN X509 CRL-----.+?-----END X509 CRL-----", re.DOTALL)


class _Handshake(ssl.SSLObject):
    """Sends the TLS alert of a failed handshake to the client. Certificate failures are also
    logged, at most once per second because clients keep retrying."""

    failed = False
    logged = 0.0

    def do_handshake(self) -> None:
        try:
            super().do_handshake()
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
            raise
        except ssl.SSLError as error:
            if self.failed:
                raise
            self.failed = True
            now = time.monotonic()
            if error.reason in CERTIFICATE_ERRORS and now - _Handshake.logged >= 1:
                _Handshake.logged = now
                why = getattr(error, "verify_message", None) or "it sent no certificate"
                log.warning("a client was refused: %s", why)
            # After an error the loop closes the connection without sending OpenSSL's alert. If we
            # ask for more input it sends the alert, and the client closes or times out.
            raise ssl.SSLWantReadError from error

    def getpeercert(self, binary_form: bool = False) -> Any:
        """Raises SSLError for a valid certificate whose names can't be decoded. The loop would
        treat any other exception as a bug in kvnode."""
        try:
            return super().getpeercert(binary_form)
        except ValueError as error:
            raise ssl.SSLError(str(error)) from None


def _files(options: TlsOptions) -> dict[str, str]:
    """Returns the paths of the configured files by kind."""
    named = {
        "server": options.cert_file, "key": options.key_file, "ca": options.trusted_ca_file,
        "crl": options.crl_file, "client": options.client_cert_file,
        "client key": options.client_key_file,
    }
    return {kind: path for kind, path in named.items() if path}


def expiries_of(options: TlsOptions) -> dict[str, float]:
    """Returns the earliest expiry in the "server", "ca" and "client" files, in seconds since 1970.
    Errors: OSError, ConfigError."""
    expiries = {}
    for kind, path in _files(options).items():
        if kind in ("server", "ca", "client"):
            try:
                found = x509.load_pem_x509_certificates(Path(path).read_bytes())
            except ValueError as error:
                raise ConfigError(f"{path}: {error}") from None
            expiries[kind] = min(one.not_valid_after_utc.timestamp() for one in found)
    return expiries


class Certificates:
    """The certificates of a node's listeners. Errors: ConfigError if the first load fails."""

    def __init__(self, options: TlsOptions) -> None:
        self.options = options
        self.seen = self._file_states()
        self.warned = 0.0
        """When `warn` last checked for expiry."""
        self._read()

    def _file_states(self) -> list[tuple[int, ...]]:
        """Returns a value that changes when a file is written or replaced."""
        return [file_state(path) for path in _files(self.options).values()]

    def _read(self) -> None:
        context = self._context(["h2", "http/1.1"])
        http1 = self._context(["http/1.1"])
        revoked = self._revoked()
        expiries = expiries_of(self.options)
        self.context, self.http1 = context, http1
        """The contexts for listeners with and without HTTP/2."""
        self.revoked = revoked
        self.expiries = expiries

    def _context(self, protocols: list[str]) -> ssl.SSLContext:
        """Creates a server context. Like etcd, it prefers HTTP/2 if a client offers both protocols,
        because proxies send gRPC on such connections."""
        context = self._new(ssl.PROTOCOL_TLS_SERVER, "")
        context.set_alpn_protocols(protocols)
        context.sslobject_class = _Handshake
        if self.options.requires_certificates:
            context.options |= ssl.OP_NO_TICKET
            context.num_tickets = 0
            self._trust(context, ssl.Purpose.CLIENT_AUTH)
        return context

    def _new(self, protocol: int, kind: str) -> ssl.SSLContext:
        """Creates a context with the server certificate, or with the client certificate if `kind`
        is "client-"."""
        options = self.options
        context = ssl.SSLContext(protocol)
        context.minimum_version = VERSIONS[options.min_version]
        if options.max_version:
            context.maximum_version = VERSIONS[options.max_version]
        if suites := openssl_list(options.cipher_suites):
            context.set_ciphers(suites)
        cert, key = options.cert_file, options.key_file
        if kind:
            cert, key = options.client_cert_file, options.client_key_file
        if cert or key:
            try:
                context.load_cert_chain(cert, key)
            except (OSError, ssl.SSLError) as error:
                flag = f"--{options.prefix}{kind}"
                raise ConfigError(
                    f"{flag}cert-file {cert}, {flag}key-file {key}: {error.strerror or error}"
                ) from None
        return context

    def _trust(self, context: ssl.SSLContext, purpose: ssl.Purpose) -> None:
        """Requires a certificate that a trusted CA has signed."""
        context.verify_mode = ssl.CERT_REQUIRED
        # Every certificate in the file is trusted, including intermediate CAs.
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        path = self.options.trusted_ca_file
        if not path:
            context.load_default_certs(purpose)
            return
        try:
            context.load_verify_locations(path)
        except (OSError, ssl.SSLError) as error:
            raise ConfigError(
                f"--{self.options.prefix}trusted-ca-file {path}: {error.strerror or error}"
            ) from None

    def _revoked(self) -> frozenset[int]:
        """Returns the serial numbers of the revoked certificates."""
        path = self.options.crl_file
        if not path:
            return frozenset()
        flag = f"--{self.options.prefix or 'client-'}crl-file"
        try:
            data = Path(path).read_bytes()
            lists = [x509.load_pem_x509_crl(one) for one in _PEM_CRL.findall(data)]
            lists = lists or [x509.load_der_x509_crl(data)]
        except OSError as error:
            raise ConfigError(f"{flag} {path}: {error.strerror}") from None
        except ValueError:
            raise ConfigError(f"{flag} {path}: not a revocation list in DER or PEM") from None
        return frozenset(one.serial_number for each in lists for one in each)

    def renew(self) -> bool:
        """Reloads the files if they have changed. Returns True if there are new contexts."""
        seen = self._file_states()
        if seen == self.seen:
            return False
        self.seen = seen
        try:
            self._read()
        except (ConfigError, OSError) as error:
            # This is normal between the replacement of a certificate and that of its key.
            log.warning("certificates can't be used yet, keeping the previous ones: %s", error)
            return False
        self.warned = 0.0
        log.info("certificates have changed and were read again")
        return True

    def warn(self) -> None:
        """Warns once a day about certificates that expire within 30 days."""
        now = time.time()
        if now - self.warned < WARN_AGAIN_SECONDS:
            return
        self.warned = now
        files = _files(self.options)
        for kind, end in self.expiries.items():
            if end - now < WARN_SECONDS:
                days = int((end - now) // 86400)
                when = f"expires in {days} days" if end > now else "HAS EXPIRED"
                log.warning("the certificate in %s %s: replace the file, and it will be reloaded "
                            "automatically", files[kind], when)

    def rejection(self, tls: Any) -> str:
        """Returns why the client of an SSLObject is rejected after its handshake, or ""."""
        try:
            certificate = tls.getpeercert()
            return self.check_allowed(certificate, lambda: _chain_of(tls)) if certificate else ""
        except ValueError as error:
            return f"its certificate can't be read: {error}"

    def check_allowed(
        self, certificate: Certificate, chain: Callable[[], Iterable[x509.Certificate]]
    ) -> str:
        """Returns why a verified certificate is rejected, or "". `chain` loads its chain."""
        if self.revoked and any(one.serial_number in self.revoked for one in chain()):
            return "its certificate was revoked"
        options = self.options
        allowed = f"--{options.prefix or 'client-'}cert-allowed"
        if options.allowed_cn and common_name(certificate) not in options.allowed_cn:
            return f"its certificate's common name is not in {allowed}-cn"
        hosts = options.allowed_hostname
        if hosts and not any(is_for(certificate, host) for host in hosts):
            return f"its certificate matches no host in {allowed}-hostname"
        return ""


class PeerCertificates(Certificates):
    """The certificates for connections between members."""

    def _read(self) -> None:
        options = self.options
        outgoing = self._new(ssl.PROTOCOL_TLS_CLIENT, "client-" if options.client_cert_file else "")
        outgoing.check_hostname = False     # net/tls_links checks the names
        if options.auto:
            outgoing.verify_mode = ssl.CERT_NONE
        else:
            self._trust(outgoing, ssl.Purpose.SERVER_AUTH)
        super()._read()
        for context in (outgoing, self.context):
            # A peer that just closes the connection, such as a port probe, is not a failure.
            context.options |= ssl.OP_IGNORE_UNEXPECTED_EOF
        self.outgoing = outgoing
        """The context for outgoing connections."""


def check(kind: type[Certificates], options: TlsOptions) -> None:
    """Raises ConfigError if the files can't be used. With auto TLS, creates them first."""
    if options.auto:
        self_signed(options)
    kind(options)


Kind = TypeVar("Kind", bound=Certificates)


def wait_for(kind: type[Kind], options: TlsOptions) -> Kind:
    """Loads certificates with retries, since a process may restart while they are being replaced.
    Blocking: up to LOAD_TIMEOUT_SECONDS, then raises ConfigError."""
    until = time.monotonic() + LOAD_TIMEOUT_SECONDS
    while True:
        try:
            return kind(options)
        except ConfigError as error:
            if time.monotonic() > until:
                raise
            log.warning("waiting for certificates that can be used: %s", error)
            time.sleep(RETRY_SECONDS)


def _chain_of(tls: Any) -> list[x509.Certificate]:
    """Returns all certificates that a client has sent."""
    if hasattr(tls, "get_unverified_chain"):
        chain = tls.get_unverified_chain()
    else:
        # This method is private in Python 3.10 to 3.12.
        chain = [one.public_bytes(2) for one in tls._sslobj.get_unverified_chain() or ()]
    # A resumed session has only the client's own certificate.
    return [x509.load_der_x509_certificate(one) for one in chain or [tls.getpeercert(True)]]


def self_signed(options: TlsOptions) -> None:
    """Creates a key and a self-signed certificate for the URLs, unless unexpired ones exist."""
    cert, key = options.cert_file, options.key_file
    now = datetime.datetime.now(datetime.UTC)
    if os.path.exists(cert) and os.path.exists(key):
        with open(cert, "rb") as file:
            if x509.load_pem_x509_certificate(file.read()).not_valid_after_utc > now:
                return
    os.makedirs(os.path.dirname(cert), mode=0o700, exist_ok=True)
    addresses = [parse_url(url, SCHEMES) for url in options.urls]
    hosts = {"localhost" if address.is_unix else address.host for address in addresses}
    secret = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.ORGANIZATION_NAME, "kvnode")])
    years = datetime.timedelta(days=365 * options.validity_years)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(subject)
        .public_key(secret.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now)
        .not_valid_after(now + years)
        .add_extension(x509.BasicConstraints(True, None), critical=True)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .add_extension(x509.SubjectAlternativeName(map(_name_of, sorted(hosts))), critical=False)
        .sign(secret, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    private = secret.private_bytes(
        pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    for path, data in ((key, private), (cert, certificate.public_bytes(pem))):
        with open(path, "wb", opener=lambda p, f: os.open(p, f, 0o600)) as out:
            out.write(data)
    log.warning("created a self-signed certificate: %s", cert)


def certificate_of(certificate: x509.Certificate) -> Certificate:
    """Returns the fields of getpeercert() that base/peer_certificate uses. Errors: ValueError."""
    names: list[tuple[str, str]] = []
    try:
        found = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        names += [("DNS", name) for name in found.get_values_for_type(x509.DNSName)]
        names += [("IP Address", str(ip)) for ip in found.get_values_for_type(x509.IPAddress)]
    except x509.ExtensionNotFound:
        pass
    except (x509.DuplicateExtension, x509.UnsupportedGeneralNameType) as error:
        raise ValueError(str(error)) from None
    common = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    return {
        "subject": tuple((("commonName", one.value),) for one in common),
        "subjectAltName": tuple(names),
    }


def _name_of(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)
