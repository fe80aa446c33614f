"""The reasons for which OpenSSL refuses a certificate, and what an operator can do about each."""

from __future__ import annotations

from typing import NamedTuple

NO_ISSUER, BAD_SIGNATURE, NOT_YET_VALID, EXPIRED = 2, 7, 9, 10
SELF_SIGNED, SELF_SIGNED_IN_CHAIN, NO_LOCAL_ISSUER, UNVERIFIED_LEAF = 18, 19, 20, 21
PATH_TOO_LONG, WRONG_PURPOSE, SMALL_KEY, SMALL_CA_KEY, WEAK_DIGEST = 25, 26, 66, 67, 68
"""OpenSSL's X509_V_ERR_ numbers."""

ISSUER_ERRORS = frozenset(
    {NO_ISSUER, NO_LOCAL_ISSUER, UNVERIFIED_LEAF, SELF_SIGNED, SELF_SIGNED_IN_CHAIN})
CA_ERRORS = frozenset({EXPIRED, PATH_TOO_LONG})
"""If the CA that OpenSSL has selected has one of these errors, another CA may still be valid."""
GO_MAY_ACCEPT = ISSUER_ERRORS | CA_ERRORS | {BAD_SIGNATURE, WRONG_PURPOSE}
"""The errors that a chain can have although etcd accepts it. See net/trust."""


class Explanation(NamedTuple):
    """OpenSSL's text for an error, and the remedy."""

    reason: str
    remedy: str


_REISSUE = ("reissue it from a current certificate in the CA file, with "
            "authorityKeyIdentifier=keyid, and append the intermediate CAs to it")
_STRONGER = "with an RSA key of 2048 bits or more, or an EC key"
EXPLANATIONS = {
    NO_ISSUER: Explanation("unable to get issuer certificate", _REISSUE),
    BAD_SIGNATURE: Explanation("certificate signature failure", _REISSUE),
    NOT_YET_VALID: Explanation("certificate is not yet valid", "check the clocks"),
    EXPIRED: Explanation(
        "certificate has expired", "renew it, or reissue it from a CA that has not expired"),
    SELF_SIGNED: Explanation("self-signed certificate", _REISSUE),
    SELF_SIGNED_IN_CHAIN: Explanation("self-signed certificate in certificate chain", _REISSUE),
    NO_LOCAL_ISSUER: Explanation("unable to get local issuer certificate", _REISSUE),
    UNVERIFIED_LEAF: Explanation("unable to verify the first certificate", _REISSUE),
    PATH_TOO_LONG: Explanation("path length constraint exceeded", _REISSUE),
    WRONG_PURPOSE: Explanation(
        "unsuitable certificate purpose", "reissue it with keyUsage=digitalSignature and "
        "extendedKeyUsage=serverAuth,clientAuth, and without nsCertType"),
    SMALL_KEY: Explanation("EE certificate key too weak", f"reissue it {_STRONGER}"),
    SMALL_CA_KEY: Explanation("CA certificate key too weak", f"replace the CA by one {_STRONGER}"),
    WEAK_DIGEST: Explanation("CA signature digest algorithm too weak", "reissue it with SHA-256"),
}
REMEDIES = {
    "ee key too small": EXPLANATIONS[SMALL_KEY].remedy,
    "ca key too small": EXPLANATIONS[SMALL_CA_KEY].remedy,
    "ca md too weak": EXPLANATIONS[WEAK_DIGEST].remedy,
}
"""The remedies if OpenSSL refuses to present a chain, by its reason."""


def for_client(reason: str, remedy: str) -> str:
    """Returns a client's message for refusing a server's certificate. `remedy` may be ""."""
    advice = f"; if the CA file is right, fix the server's certificate: {remedy}"
    return reason + advice if remedy else reason
