"""The access checks before routing apply to plain requests and to WebSockets."""

import pytest

from kvnode.server.gateway.http.application import Application
from kvnode.server.gateway.http.exchange import Request
from tests.unit.server.gateway.http.http_site import FakeSite, Served, serve

pytestmark = pytest.mark.full


def refusal(
    site: FakeSite, kind: str, scheme: str, host: bytes = b"good", user: str = "", origin: str = ""
) -> tuple[int, bytes] | None:
    """Returns the status and the body, or None if the request reaches the JSON gateway."""
    application = Application(site)
    headers = {b"host": host} | ({b"origin": origin.encode()} if origin else {})
    request = Request(scheme, "GET", b"/v3/watch", headers, user)
    request.is_websocket = kind == "websocket"
    response = application.route(request)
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


NODE = {
    "listen_client_urls": ("http://0.0.0.0:2379", "http://10.0.0.2:2379"),
    "advertise_client_urls": ("https://db.example:2379", "http://proxy.example:80"),
}


@pytest.mark.parametrize("kind", ["http", "websocket"])
@pytest.mark.parametrize(
    ("scheme", "host", "origin", "is_allowed"),
    [
        ("http", "127.0.0.1:2379", "", True),
        ("http", "127.0.0.1:2379", "http://localhost:3000", True),
        ("http", "127.0.0.1:2379", "https://127.0.0.2", True),
        ("http", "127.0.0.1:2379", "http://[::1]:8080", True),
        ("http", "other:2379", "http://10.0.0.2:2379", True),
        ("https", "db.example:2379", "http://DB.example:2379", True),
        ("http", "proxy.example", "http://proxy.example", True),
        ("http", "192.0.2.7:12379", "http://192.0.2.7:12379", True),
        ("http", "[fd00::7]:2379", "http://[fd00::7]:2379", True),
        ("https", "service.example", "https://service.example", True),
        ("http", "127.0.0.1:2379", "http://page.example", False),
        ("http", "page.example:2379", "http://page.example:2379", False),
        ("https", "service.example", "http://service.example", False),
        ("https", "db.example:2379", "https://db.example", False),
        ("http", "192.0.2.7:2379", "http://192.0.2.7:8080", False),
        ("http", "127.0.0.1:2379", "http://localhost.page.example", False),
        ("http", "127.0.0.1:2379", "http://127.0.0.1.page.example", False),
        ("http", "127.0.0.1:2379", "null", False),
        ("http", "127.0.0.1:2379", "unix://localhost", False),
        ("http", "127.0.0.1:2379", "http://[::1", False),
        ("http", "127.0.0.1:2379", "http://localhost:99999", False),
    ],
)
def test_which_origins_may_call(
    kind: str, scheme: str, host: str, origin: str, is_allowed: bool
) -> None:
    def status(*cors: str) -> int | None:
        site = FakeSite(**NODE, cors=cors) if cors else FakeSite(**NODE)
        refused = refusal(site, kind, scheme, host.encode(), origin=origin)
        return refused and refused[0]

    assert status() == status("http://another.example") == (None if is_allowed else 403)
    assert status("*") is status(origin) is None


def test_a_foreign_page_can_read_only_the_probes_and_the_version() -> None:
    async def case(site: FakeSite, served: Served) -> None:
        async def ask(method: str, path: str, origin: str) -> tuple[int, str | None]:
            status, headers, _ = await served.ask(method, path, origin=origin)
            assert headers["vary"] == "Origin"
            return status, headers.get("access-control-allow-origin")

        page = "http://page.example"
        for method in "POST", "OPTIONS":
            for path in "/v3/kv/range", "/v3beta/kv/deleterange":
                assert await ask(method, path, page) == (403, None)
        # Without this preflight, a browser sends no gRPC call over TLS.
        assert await ask("OPTIONS", "/etcdserverpb.KV/Put", page) == (200, None)
        for path in "/metrics", "/debug/vars":
            assert await ask("GET", path, page) == (200, None)
            assert await ask("GET", path, "http://localhost:3000") == (200, "*")
        for path in "/version", "/livez":
            assert await ask("OPTIONS", path, page) == (200, "*")

    serve(case)
