"""The reasons for which OpenSSL refuses a certificate, and what an operator can do about each."""

NO_ISSUER = 2
BAD_SIGNATURE = 7
NOT_YET_VALID = 9
EXPIRED = 10
MALFORMED_START = 13
MALFORMED_EXPIRY = 14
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
NOT_PEM = "incomplete, or not in PEM format"

_REISSUE = (
    "reissue it from a current certificate in the CA file, with "
    "authorityKeyIdentifier=keyid, and append the intermediate CAs to it"
)
_STRONGER = "with an RSA key of 2048 bits or more, or an EC key"
_IN_UTC = "reissue it with times in UTC, with seconds and without a zone's offset"
VERIFY_REMEDIES = {
    NO_ISSUER: _REISSUE,
    BAD_SIGNATURE: (
        "if two CAs have its issuer's name, remove the other one "
        "from the CA file, or reissue it with authorityKeyIdentifier=keyid"
    ),
    NOT_YET_VALID: "check the clocks",
    EXPIRED: (
        "renew it; if its CA has expired, reissue it from a current "
        "one, and remove the expired one from the files"
    ),
    MALFORMED_START: _IN_UTC,
    MALFORMED_EXPIRY: _IN_UTC,
    SELF_SIGNED: _REISSUE,
    SELF_SIGNED_IN_CHAIN: _REISSUE,
    NO_LOCAL_ISSUER: _REISSUE,
    UNVERIFIED_LEAF: _REISSUE,
    PATH_TOO_LONG: _REISSUE,
    WRONG_PURPOSE: (
        "reissue it with keyUsage=digitalSignature and "
        "extendedKeyUsage=serverAuth,clientAuth (anyExtendedKeyUsage is not enough, also in a CA), "
        "and without nsCertType"
    ),
    SMALL_KEY: f"reissue it {_STRONGER}",
    SMALL_CA_KEY: f"replace the CA by one {_STRONGER}",
    WEAK_DIGEST: "reissue it with SHA-256",
}
"""The remedies if OpenSSL refuses the other side's chain, by its number."""
REMEDIES = {
    "ee key too small": VERIFY_REMEDIES[SMALL_KEY],
    "ca key too small": VERIFY_REMEDIES[SMALL_CA_KEY],
    "ca md too weak": VERIFY_REMEDIES[WEAK_DIGEST],
    NOT_PEM: "check that the files are not swapped",
}
"""The remedies if OpenSSL refuses to present a chain, by its reason."""
