"""The reasons for which OpenSSL refuses a certificate, and what an operator can do about each."""

from __future__ import annotations

from typing import NamedTuple

NO_ISSUER = 2
BAD_SIGNATURE = 7
NOT_YET_VALID = 9
EXPIRED = 10
SELF_SIGNED = 18
SELF_SIGNED_IN_CHAIN = 19
NO_LOCAL_ISSUER = 20
UNVERIFIED_LEAF = 21
PATH_TOO_LONG = 25
WRONG_PURPOSE = 26
SMALL_KEY = 66
SMALL_CA_KEY = 67
WEAK_DIGEST = 68
"""OpenSSL's X509_V_ERR_ numbers."""


class Explanation(NamedTuple):
    """OpenSSL's text for an error, and the remedy."""

    reason: str
    remedy: str


_REISSUE = (
    "reissue it from a current certificate in the CA file, with "
    "authorityKeyIdentifier=keyid, and append the intermediate CAs to it"
)
_STRONGER = "with an RSA key of 2048 bits or more, or an EC key"
EXPLANATIONS = {
    NO_ISSUER: Explanation("unable to get issuer certificate", _REISSUE),
    BAD_SIGNATURE: Explanation(
        "certificate signature failure",
        "if two CAs have its issuer's name, remove the other one "
        "from the CA file, or reissue it with authorityKeyIdentifier=keyid",
    ),
    NOT_YET_VALID: Explanation("certificate is not yet valid", "check the clocks"),
    EXPIRED: Explanation(
        "certificate has expired",
        "renew it; if its CA has expired, reissue it from a current "
        "one, and remove the expired one from the files",
    ),
    SELF_SIGNED: Explanation("self-signed certificate", _REISSUE),
    SELF_SIGNED_IN_CHAIN: Explanation("self-signed certificate in certificate chain", _REISSUE),
    NO_LOCAL_ISSUER: Explanation("unable to get local issuer certificate", _REISSUE),
    UNVERIFIED_LEAF: Explanation("unable to verify the first certificate", _REISSUE),
    PATH_TOO_LONG: Explanation("path length constraint exceeded", _REISSUE),
    WRONG_PURPOSE: Explanation(
        "unsuitable certificate purpose",
        "reissue it with keyUsage=digitalSignature and "
        "extendedKeyUsage=serverAuth,clientAuth (anyExtendedKeyUsage is not enough, also in a CA), "
        "and without nsCertType",
    ),
    SMALL_KEY: Explanation("EE certificate key too weak", f"reissue it {_STRONGER}"),
    SMALL_CA_KEY: Explanation("CA certificate key too weak", f"replace the CA by one {_STRONGER}"),
    WEAK_DIGEST: Explanation("CA signature digest algorithm too weak", "reissue it with SHA-256"),
}
REMEDIES = {
    "ee key too small": EXPLANATIONS[SMALL_KEY].remedy,
    "ca key too small": EXPLANATIONS[SMALL_CA_KEY].remedy,
    "ca md too weak": EXPLANATIONS[WEAK_DIGEST].remedy,
    "no start line": "the certificate must be in PEM format; check that the files are not swapped",
}
"""The remedies if OpenSSL refuses to present a chain, by its reason."""
