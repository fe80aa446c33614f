"""The system's CAs are added only where OpenSSL and the user name none."""

import ssl
from pathlib import Path

import pytest

from kvnode.base.connections import system_cas
from kvnode.client.credentials import Credentials
from kvnode.net.tls.contexts import require_certificate
from tests.support.servers.authority import Authority


@pytest.mark.parametrize("named_by", ["nobody", "openssl", "variable", "flag"])
def test_the_first_usable_file_is_the_last_resort(
    named_by: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second, named = (
        str(Authority(tmp_path, name).root.cert) for name in ("first-ca", "second-ca", "named-ca")
    )
    missing = str(tmp_path / "missing")
    built_in = ssl.get_default_verify_paths()._replace(
        openssl_cafile=named if named_by == "openssl" else missing, openssl_capath=missing
    )
    monkeypatch.setattr(ssl, "get_default_verify_paths", lambda: built_in)
    monkeypatch.setattr(system_cas, "FILES", (missing, __file__, first, second))
    monkeypatch.delenv("SSL_CERT_FILE", raising=False)
    if named_by == "variable":
        monkeypatch.setenv("SSL_CERT_FILE", named)
    flag = named if named_by == "flag" else ""

    of_node = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    require_certificate(of_node, flag)
    for context in (of_node, Credentials(cacert=flag).context()):
        trusted = str(context.get_ca_certs())
        assert ("first-ca" in trusted) == (named_by == "nobody")
        assert "second-ca" not in trusted
