"""Decides whether a certificate chain leads to a trusted CA, with the same outcome as etcd.

OpenSSL verifies each chain during the handshake. It is stricter than Go in two ways that protect
nobody. It tries one issuer only, which it selects by name and authority key id, so it fails after
a CA was renewed, or if two CAs have one name. And it does not honor anyExtendedKeyUsage. For these
errors the handshake continues, and `cryptography` verifies the whole chain again, trying every
issuer. Caller: net/tls.

Invariants:
  1. A chain is accepted only if one of the two libraries has verified all of it.
  2. Every other error ends the handshake with OpenSSL's alert.
  3. The second verification takes bounded time, whatever a stranger sends. It looks at
     INTERMEDIATES_MAX certificates, and `cryptography` limits the number of signature checks.
"""

from __future__ import annotations

import ssl
from collections.abc import Sequence
from contextlib import suppress
from typing import TypeVar

from cryptography import x509
from cryptography.x509 import verification
from cryptography.x509.oid import ExtendedKeyUsageOID
from OpenSSL import SSL, crypto

from kvnode.base import certificate_errors as errors
from kvnode.net.certificate_names import issuer_of, subject_of

SERVER, CLIENT = ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH
ANY_USE = ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE
INTERMEDIATES_MAX = 4
UNREADABLE = (ValueError, TypeError, x509.InvalidVersion, x509.DuplicateExtension,
              x509.UnsupportedGeneralNameType)
"""What `cryptography` raises for a malformed certificate."""

Extension = TypeVar("Extension", bound=x509.ExtensionType)


class Trust:
    """Makes a context require a certificate for `use` from the CAs in the PEM file `path`, or from
    the system's if that is "". Each connection's app data must be a list, which receives OpenSSL's
    result for each step: 0 or an error.

    Errors: OSError, ValueError or SSL.Error if the file can't be used.
    """

    def __init__(self, context: SSL.Context, path: str, use: x509.ObjectIdentifier) -> None:
        self.use = use
        self.authorities: list[x509.Certificate] = []
        if path:
            with open(path, "rb") as file:
                context.load_verify_locations(path)
                self.authorities = x509.load_pem_x509_certificates(file.read())
        elif any(system := ssl.get_default_verify_paths()[:2]):
            context.load_verify_locations(*system)
        self.names = frozenset(map(subject_of, self.authorities))
        store = context.get_cert_store()
        assert store is not None
        store.set_flags(crypto.X509StoreFlags.PARTIAL_CHAIN)    # intermediate CAs are trusted too
        context.set_verify(SSL.VERIFY_PEER | SSL.VERIFY_FAIL_IF_NO_PEER_CERT, self._on_step)
        # A resumed session would outlive the CA and the revocation list that it was accepted under.
        context.set_options(SSL.OP_NO_TICKET)
        context.set_session_cache_mode(SSL.SESS_CACHE_OFF)
        context.set_app_data(self)

    def _on_step(
        self, tls: SSL.Connection, certificate: crypto.X509, error: int, depth: int, ok: int
    ) -> bool:
        results = tls.get_app_data()
        in_doubt = any(results)
        results.append(0 if ok else error)
        if ok or not self.authorities:
            return bool(ok)
        if (depth and error in errors.CA_ERRORS) or (in_doubt and error in errors.ISSUER_ERRORS):
            return True     # OpenSSL may have selected the wrong issuer
        with suppress(*UNREADABLE):
            return self._may_be_valid(certificate.to_cryptography(), error)
        return False

    def _may_be_valid(self, certificate: x509.Certificate, error: int) -> bool:
        """Returns whether Go might accept a certificate for which OpenSSL reports `error`."""
        if error == errors.WRONG_PURPOSE:
            return ANY_USE in (_extension_of(certificate, x509.ExtendedKeyUsage) or ())
        if error in errors.ISSUER_ERRORS:
            key_id = _extension_of(certificate, x509.AuthorityKeyIdentifier)
            names_serial = key_id is not None and key_id.authority_cert_serial_number is not None
            return names_serial or self.knows_issuer(certificate)
        return error == errors.BAD_SIGNATURE

    def knows_issuer(self, certificate: x509.Certificate) -> bool:
        """Returns whether a CA in the file has the name of the certificate's issuer."""
        return issuer_of(certificate) in self.names

    def verify(self, sent: Sequence[x509.Certificate]) -> list[x509.Certificate]:
        """Returns the path from `sent[0]` to a trusted CA. Errors: VerificationError."""
        either = verification.Criticality.AGNOSTIC
        any_certificate = verification.ExtensionPolicy.permit_all().may_be_present(
            x509.ExtendedKeyUsage, either, lambda _, __, uses: _require(
                uses is None or self.use in uses or ANY_USE in uses, "it is for another use"),
        ).may_be_present(x509.CertificatePolicies, either, None)    # as in OpenSSL and Go
        leaf = any_certificate.may_be_present(
            x509.KeyUsage, either, lambda _, __, usage: _require(
                usage is None or usage.digital_signature, "its key must not sign"))
        authority = any_certificate.may_be_present(
            x509.KeyUsage, either, lambda _, __, usage: _require(
                usage is None or usage.key_cert_sign, "its key must not sign certificates"),
        ).require_present(
            x509.BasicConstraints, either, lambda _, __, basic: _require(basic.ca, "it is no CA"))
        # A client verifier checks no host name. The caller does, and the policies check the use.
        verifier = (
            verification.PolicyBuilder()
            .store(verification.Store(self.authorities))
            .max_chain_depth(INTERMEDIATES_MAX)
            .extension_policies(ca_policy=authority, ee_policy=leaf)
            .build_client_verifier()
        )
        return verifier.verify(sent[0], list(sent[1:1 + INTERMEDIATES_MAX])).chain


def _require(condition: bool, otherwise: str) -> None:
    if not condition:
        raise ValueError(otherwise)


def _extension_of(certificate: x509.Certificate, kind: type[Extension]) -> Extension | None:
    """Returns a certificate's extension of this kind, if it has one. Errors: UNREADABLE."""
    try:
        return certificate.extensions.get_extension_for_class(kind).value
    except x509.ExtensionNotFound:
        return None
