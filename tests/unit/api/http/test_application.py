"""The access checks before routing apply to plain requests and to WebSockets."""

from __future__ import annotations

import asyncio

import pytest

from kvnode.api.http.application import Application
from kvnode.api.http.asgi import http_scope
from tests.unit.api.http.http_site import FakeSite

pytestmark = pytest.mark.full


def refusal(
    site: FakeSite, kind: str, scheme: str, host: bytes = b"good", user: str = ""
) -> tuple[int, bytes] | None:
    """Returns the status and the body, or None if the request reaches the JSON gateway."""
    application = Application(site)
    scope = http_scope(scheme, "GET", b"/v3/watch", [(b"host", host)], user) | {"type": kind}
    response = asyncio.run(application.route(scope))
    return None if response is application.json_gateway else (response.status, response.body)


@pytest.mark.parametrize(("kind", "status"), [("http", 421), ("websocket", 403)])
def test_without_tls_the_host_must_be_whitelisted(kind: str, status: int) -> None:
    site = FakeSite(host_whitelist=("good", "::1"))
    for host in b"good", b"good:2379", b"[::1]:2379":
        assert refusal(site, kind, "http", host) is None
    for host in b"evil", b"good.evil:2379", b"[::2]:2379", b"":
        assert refusal(site, kind, "http", host)[0] == status
        assert refusal(site, kind, "https", host) is None


@pytest.mark.parametrize("kind", ["http", "websocket"])
def test_with_authentication_a_certificate_must_not_name_a_user(kind: str) -> None:
    site = FakeSite()
    assert refusal(site, kind, "https", user="root") is None
    site.auth = True
    assert refusal(site, kind, "https") is None
    status, body = refusal(site, kind, "https", user="root")
    assert status == 400 and b"CommonName" in body
