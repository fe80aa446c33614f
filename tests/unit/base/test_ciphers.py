"""Every cipher suite name maps to a name that OpenSSL knows."""

import ssl

import pytest

from kvnode.base.connections.ciphers import OF_TLS13, OPENSSL, check_suites, openssl_list


@pytest.mark.parametrize("name", sorted(OPENSSL))
def test_openssl_accepts_each_suite(name: str) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    # Security level 0 keeps the system's policy from disabling a known suite.
    context.set_ciphers(openssl_list([name]) + ":@SECLEVEL=0")
    chosen = {c["name"] for c in context.get_ciphers() if c["protocol"] != "TLSv1.3"}
    assert chosen == {OPENSSL[name]}


def test_suites_of_tls_1_3_are_known_and_not_chosen() -> None:
    check_suites(OF_TLS13)
    assert openssl_list(OF_TLS13) == ""
    with pytest.raises(ValueError, match="RC4"):
        check_suites(["RC4"])
