"""Loads the certificate files that etcd's TLS flags name, and decides which clients are accepted.

`Certificates` is for the client ports, and `PeerCertificates` for the connections between members.
`check` reports unusable files before a node starts. `self_signed` implements --auto-tls and
--peer-auto-tls.

Invariant: if changed files can't be used, the previous certificates stay in use and a warning is
logged.

OpenSSL checks signatures, dates and key usage. This module checks revocation as etcd does: by
serial number, regardless of the list's signer and age.
"""

import datetime
import logging
import os
import ssl
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import product, starmap
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from kvnode.base.connections.certificate_errors import REMEDIES
from kvnode.base.connections.ciphers import openssl_list
from kvnode.base.connections.peer_certificate import Certificate, common_name, is_for
from kvnode.base.connections.ports import SCHEMES, parse_url
from kvnode.base.connections.tls_options import TlsOptions
from kvnode.base.errors import ConfigError
from kvnode.base.files.atomic_file import atomic_file, fsync_parents
from kvnode.base.files.file_state import file_state
from kvnode.net.tls.certificate_fields import (
    CertificateFields,
    decode_pem_certificates,
    decode_revocation_list,
    names_of,
    pem_blocks,
)
from kvnode.net.tls.contexts import new_context, reason_of, require_certificate
from kvnode.net.tls.handshake import CertificateError, TlsError, TlsHandshake
from kvnode.net.tls.issuing import alternative_names, encode_key, new_key

log = logging.getLogger("tls")

VERSIONS = {"TLS1.2": ssl.TLSVersion.TLSv1_2, "TLS1.3": ssl.TLSVersion.TLSv1_3}
WARN_SECONDS = 30 * 86400.0
WARN_AGAIN_SECONDS = 86400.0
LOAD_TIMEOUT_SECONDS = 20.0
RETRY_SECONDS = 0.5
_SEPARATE = (
    "A member can read and change everything, without a login. Give the members a CA of "
    "their own, or list them in --peer-cert-allowed-cn or --peer-cert-allowed-hostname"
)


def _files(options: TlsOptions) -> dict[str, str]:
    """Returns the paths of the configured files by kind."""
    named = {
        "server": options.cert_file,
        "key": options.key_file,
        "ca": options.trusted_ca_file,
        "crl": options.crl_file,
        "client": options.client_cert_file,
        "client key": options.client_key_file,
    }
    return {kind: path for kind, path in named.items() if path}


def certificates_in(path: str) -> list[CertificateFields]:
    """Returns the certificates in a PEM file, or none for "". Errors: OSError, ConfigError."""
    try:
        return decode_pem_certificates(Path(path).read_bytes()) if path else []
    except ValueError as error:
        raise ConfigError(f"{path}: {error}") from None


def expiries_of(options: TlsOptions) -> dict[str, float]:
    """Returns the earliest expiry in the "server", "ca" and "client" files, in seconds since 1970.
    Errors: OSError, ConfigError."""
    return {
        kind: min(certificate.expiry.timestamp() for certificate in certificates_in(path))
        for kind, path in _files(options).items()
        if kind in ("server", "ca", "client")
    }


class Certificates:
    """The certificates of a node's listeners. Errors: ConfigError if the first load fails."""

    def __init__(self, options: TlsOptions) -> None:
        self.options = options
        self.file_states = self._file_states()
        self.expiry_checked_at = 0.0
        """When `warn` last checked for expiry."""
        self._read()

    def _file_states(self) -> list[tuple[int, ...]]:
        """Returns a value that changes when a file is written or replaced."""
        return [file_state(path) for path in _files(self.options).values()]

    def _read(self) -> None:
        context = self._server_context("h2", "http/1.1")
        http1 = self._server_context("http/1.1")
        revoked = self._revoked()
        expiries = expiries_of(self.options)
        self.context = context  # for listeners with HTTP/2
        self.http1 = http1  # for those without
        self.revoked = revoked
        self.expiries = expiries

    def _server_context(self, *protocols: str) -> ssl.SSLContext:
        """Creates a server context. Like etcd, it prefers HTTP/2 if a client offers both protocols,
        because proxies send gRPC on such connections."""
        context = self._new_context()
        context.set_alpn_protocols(protocols)
        if self.options.requires_certificates:
            self._trust(context)
        return context

    def _new_context(self, outgoing: bool = False) -> ssl.SSLContext:
        """Creates a context that presents this node's certificate. For `outgoing` connections,
        that is the client certificate if there is one."""
        options = self.options
        if outgoing and options.client_cert_file:
            flag = f"--{options.prefix}client-"
            cert = options.client_cert_file
            key = options.client_key_file
        else:
            flag = f"--{options.prefix}"
            cert = options.cert_file
            key = options.key_file
        try:
            context = new_context(cert, key, is_server=not outgoing)
        except (OSError, ValueError) as error:
            why = reason_of(error)
            if why in REMEDIES:
                why += f": {REMEDIES[why]}"
            raise ConfigError(f"{flag}cert-file {cert}, {flag}key-file {key}: {why}") from None
        self._restrict(context)
        return context

    def _restrict(self, context: ssl.SSLContext) -> None:
        """Allows only the configured versions and cipher suites."""
        options = self.options
        context.minimum_version = VERSIONS[options.min_version]
        if options.max_version:
            context.maximum_version = VERSIONS[options.max_version]
        if suites := openssl_list(options.cipher_suites):
            context.set_ciphers(suites)

    def _trust(self, context: ssl.SSLContext) -> None:
        """Requires a certificate that a trusted CA has signed."""
        path = self.options.trusted_ca_file
        try:
            require_certificate(context, path)
        except OSError as error:
            raise ConfigError(
                f"--{self.options.prefix}trusted-ca-file {path}: {reason_of(error)}"
            ) from None

    def _revoked(self) -> dict[bytes, set[int]]:
        """Returns the serial numbers of the revoked certificates, by issuer."""
        path = self.options.crl_file
        if not path:
            return {}
        flag = f"--{self.options.prefix or 'client-'}crl-file"
        try:
            data = Path(path).read_bytes()
            lists = [decode_revocation_list(der) for der in pem_blocks(data, b"X509 CRL") or [data]]
        except OSError as error:
            raise ConfigError(f"{flag} {path}: {error.strerror}") from None
        except ValueError as error:
            raise ConfigError(
                f"{flag} {path}: not a revocation list in DER or PEM ({error})"
            ) from None
        revoked: dict[bytes, set[int]] = {}
        for issuer, serials in lists:
            revoked.setdefault(issuer, set()).update(serials)
        return revoked

    def renew(self) -> bool:
        """Reloads the files if they have changed. Returns True if there are new contexts."""
        states = self._file_states()
        if states == self.file_states:
            return False
        self.file_states = states
        try:
            self._read()
        except (ConfigError, OSError) as error:
            # This is normal between the replacement of a certificate and that of its key.
            log.warning("certificates can't be used yet, keeping the previous ones: %s", error)
            return False
        self.expiry_checked_at = 0.0
        log.info("certificates have changed and were read again")
        return True

    def warn(self) -> None:
        """Warns once a day about certificates that expire within 30 days."""
        now = time.time()
        if now - self.expiry_checked_at < WARN_AGAIN_SECONDS:
            return
        self.expiry_checked_at = now
        files = _files(self.options)
        for kind, end in self.expiries.items():
            if end - now < WARN_SECONDS:
                days = int((end - now) // 86400)
                when = f"expires in {days} days" if end > now else "HAS EXPIRED"
                log.warning(
                    "the certificate in %s %s: replace the file, and it will be reloaded "
                    "automatically",
                    files[kind],
                    when,
                )

    def check_allowed(self, handshake: TlsHandshake) -> None:
        """Raises CertificateError if the other side of a finished handshake is not allowed."""
        certificate = handshake.certificate
        if certificate is None:
            return
        for issuer, serials in self.revoked.items():
            # etcd looks only at the certificates that were sent. The others need the right issuer.
            issued = [cert for cert in handshake.path if cert.issuer == issuer]
            if any(cert.serial_number in serials for cert in (*handshake.sent, *issued)):
                raise CertificateError("its certificate was revoked")
        self._check_names(certificate)

    def _check_names(self, certificate: Certificate) -> None:
        options = self.options
        allowed = f"--{options.prefix or 'client-'}cert-allowed"
        if options.allowed_cn and common_name(certificate) not in options.allowed_cn:
            raise CertificateError(f"its certificate's common name is not in {allowed}-cn")
        hosts = options.allowed_hostname
        if hosts and not any(is_for(certificate, host) for host in hosts):
            raise CertificateError(f"its certificate matches no host in {allowed}-hostname")

    def problems(self) -> Iterator[str]:
        """Yields the reasons why others would refuse this node's certificate, with remedies."""
        path = self.options.cert_file
        ca_file = self.options.trusted_ca_file
        issuers = {certificate.issuer for certificate in certificates_in(path)}
        # Clients may trust a CA that this node does not know. Then only the chain is checked.
        known = any(authority.subject in issuers for authority in certificates_in(ca_file))
        context = new_context()
        self._restrict(context)
        require_certificate(context, ca_file if known else path)
        if error := _try_handshake(context, self._new_context()):
            yield f"clients such as kvnode and curl will refuse --cert-file {path}: {error}"

    def warnings(self) -> Iterator[str]:
        """Yields what may cause refusals, depending on the certificates and flags of others."""
        path = self.options.trusted_ca_file
        names = [authority.subject for authority in set(certificates_in(path))]
        if len(set(names)) < len(names):
            yield (
                f"--{self.options.prefix}trusted-ca-file {path} has two CAs with one name. Only "
                "one of them is tried, so a certificate without an authority key id may be "
                "refused: remove the CA that is no longer needed, or issue certificates with "
                "authorityKeyIdentifier=keyid"
            )


class PeerCertificates(Certificates):
    """The certificates for connections between members."""

    def _read(self) -> None:
        outgoing = self._new_context(outgoing=True)
        if not self.options.auto:
            self._trust(outgoing)
        super()._read()
        self.outgoing = outgoing
        """The context for outgoing connections. `check_server` checks the host's name."""

    def check_server(self, handshake: TlsHandshake, host: str) -> None:
        """Raises CertificateError unless a finished handshake has reached a member at `host`."""
        self.check_allowed(handshake)
        if not self.options.auto and not is_for(handshake.certificate or {}, host):
            raise CertificateError(f"its certificate is not for {host}")

    def problems(self) -> Iterator[str]:
        """Yields the reasons why members with the same CAs would refuse this one."""
        options = self.options
        if options.used and (error := _try_handshake(self.outgoing, self._new_context())):
            yield f"members will not connect to --peer-cert-file {options.cert_file}: {error}"
        if error := _try_handshake(self._new_context(outgoing=True), self.context):
            kind = "client-" if options.client_cert_file else ""
            path = options.client_cert_file or options.cert_file
            yield f"members will refuse connections with --peer-{kind}cert-file {path}: {error}"

    def warnings(self) -> Iterator[str]:
        """Adds a warning if this member's own certificate has no name that its flags allow.

        Other members check the names after the handshake, and just close the connection. So without
        this warning, the refused member would only log that it can't reach them.
        """
        yield from super().warnings()
        for flag, path in (
            ("--peer-cert-file", self.options.cert_file),
            ("--peer-client-cert-file", self.options.client_cert_file),
        ):
            try:
                if path:
                    self._check_names(names_of(certificates_in(path)[0].der))
            except CertificateError as error:
                yield f"members with the same flags will refuse {flag} {path}: {error}"
            except ValueError:
                pass  # `problems` reports it


def _try_handshake(client_context: ssl.SSLContext, server_context: ssl.SSLContext) -> str:
    """Runs a handshake in memory. Returns why it fails and the remedy, or ""."""
    client = TlsHandshake(client_context, "localhost")
    server = TlsHandshake(server_context)
    client_done = server_done = False
    try:
        while not (client_done and server_done):
            client_done = client.step(server.output())
            server_done = server.step(client.output())
    except TlsError as error:
        return "; ".join(filter(None, (str(error), error.remedy)))
    return ""


def load_used(clients: TlsOptions, members: TlsOptions) -> Iterator[Certificates]:
    """Yields the certificates that a node will use. With auto TLS, creates their files first.

    A peer certificate counts even without a listener for it, because outgoing connections present
    it. Errors: ConfigError if the files can't be used.
    """
    for kind, options, is_used in (
        (Certificates, clients, clients.used),
        (PeerCertificates, members, bool(members.cert_file)),
    ):
        if is_used:
            if options.auto:
                self_signed(options)
            yield kind(options)


def check(clients: TlsOptions, members: TlsOptions) -> None:
    """Logs each certificate that others would refuse. Errors: those of `load_used`."""
    for certificates in load_used(clients, members):
        for problem in (*certificates.problems(), *certificates.warnings()):
            log.warning(problem)


def _admits_by_ca_alone(members: TlsOptions) -> bool:
    has_names = members.allowed_cn or members.allowed_hostname
    return members.used and members.requires_certificates and not has_names


def check_separation(clients: TlsOptions, members: TlsOptions) -> None:
    """Warns if the peer port accepts certificates that were not issued for members."""
    if not _admits_by_ca_alone(members):
        return
    if not members.trusted_ca_file:
        log.warning(
            "--peer-trusted-ca-file is not set, so any certificate from one of the "
            f"system's CAs can act as a member. {_SEPARATE}"
        )
        return
    pairs = product(
        certificates_in(members.trusted_ca_file),
        certificates_in(clients.trusted_ca_file if clients.used else ""),
    )
    if any(starmap(_vouches_for, pairs)):
        log.warning(
            f"--peer-trusted-ca-file {members.trusted_ca_file} accepts the certificates of "
            f"--trusted-ca-file {clients.trusted_ca_file}, so EVERY CLIENT CAN ACT AS A "
            f"MEMBER. {_SEPARATE}"
        )


class SeparationWarning:
    """Warns once if a peer's verified chain passes through a clients' CA.

    `check_separation` can't see that if the two CAs are linked by one that is in neither file.
    """

    def __init__(self, clients: TlsOptions, members: TlsOptions) -> None:
        self.path = clients.trusted_ca_file
        self.may_warn = clients.used and _admits_by_ca_alone(members)
        self.file_state: tuple[int, ...] = ()
        self.authorities: list[CertificateFields] = []

    def on_verified(self, chain: Sequence[CertificateFields]) -> None:
        if not self.may_warn:
            return
        if (state := file_state(self.path)) != self.file_state:
            with suppress(OSError, ConfigError):  # the gateways report a file that can't be used
                self.authorities = certificates_in(self.path)
                self.file_state = state
        if any(starmap(_have_same_key, product(chain, self.authorities))):
            self.may_warn = False
            log.warning(
                f"a peer has a valid certificate from a CA in --trusted-ca-file {self.path}, so "
                f"EVERY CLIENT CAN ACT AS A MEMBER. {_SEPARATE}"
            )


def _have_same_key(first: CertificateFields, second: CertificateFields) -> bool:
    """Returns whether two certificates are of one CA, which may be renewed or cross-signed."""
    return first.public_key == second.public_key


def _vouches_for(trusted: CertificateFields, authority: CertificateFields) -> bool:
    """Returns whether the CA `authority` is `trusted`, a renewal of it, or was signed by it.

    A signature that `cryptography` can't check does not count. `SeparationWarning` still sees it.
    """
    if _have_same_key(trusted, authority):
        return True
    if authority.issuer != trusted.subject:
        return False
    load = x509.load_der_x509_certificate
    try:
        load(authority.der).verify_directly_issued_by(load(trusted.der))
    except InvalidSignature, UnsupportedAlgorithm, ValueError, TypeError, x509.InvalidVersion:
        return False
    return True


def wait_for[Loaded: Certificates](kind: type[Loaded], options: TlsOptions) -> Loaded:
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


def self_signed(options: TlsOptions) -> None:
    """Creates a key and a self-signed certificate for the URLs, unless unexpired ones exist."""
    cert = options.cert_file
    key = options.key_file
    now = datetime.datetime.now(datetime.UTC)
    if os.path.exists(cert) and os.path.exists(key) and certificates_in(cert)[0].expiry > now:
        return
    os.makedirs(os.path.dirname(cert), mode=0o700, exist_ok=True)
    fsync_parents(os.path.dirname(cert))
    addresses = [parse_url(url, SCHEMES) for url in options.urls]
    hosts = {address.tls_host for address in addresses}
    secret = new_key()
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
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .add_extension(alternative_names(hosts), critical=False)
        .sign(secret, hashes.SHA256())
    )
    public = certificate.public_bytes(serialization.Encoding.PEM)
    for path, data in ((key, encode_key(secret)), (cert, public)):
        with atomic_file(path) as out:
            out.write(data)
    log.warning("created a self-signed certificate: %s", cert)
