"""How the commands turn their flags into endpoints."""

from __future__ import annotations

import pytest

from kvnode.cli.flags import Args
from kvnode.cli.global_flags import urls


@pytest.mark.parametrize(
    ("flags", "scheme"),
    [
        ({}, "http"),
        ({"cacert": "ca"}, "https"),
        ({"cert": "c"}, "https"),
        ({"key": "k"}, "https"),
        ({"insecure_transport": False}, "https"),
        ({"insecure_skip_tls_verify": True}, "https"),
    ],
)
def test_any_tls_flag_selects_https_as_in_etcdctl(flags: dict[str, object], scheme: str) -> None:
    unset = dict.fromkeys(
        (
            "context",
            "cacert",
            "cert",
            "key",
            "curve_key",
            "curve_server_key",
            "insecure_transport",
            "insecure_skip_tls_verify",
        )
    )
    assert urls(Args(**unset | flags), "a:1,http://b:1") == [f"{scheme}://a:1", "http://b:1"]
