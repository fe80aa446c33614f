"""A part of a backup may take longer than obstore's default limit for a request."""

from __future__ import annotations

import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from kvnode.backup.storage import Bucket
from tests.support.tcp_proxy import TcpProxy


class Accepting(BaseHTTPRequestHandler):
    def do_PUT(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(200)
        self.send_header("ETag", "1")
        self.end_headers()


@pytest.mark.slow(seconds=40)
def test_a_slow_upload_is_sent_once(monkeypatch: pytest.MonkeyPatch) -> None:
    with (ThreadingHTTPServer(("127.0.0.1", 0), Accepting) as server,
          TcpProxy(server.server_port, 100_000) as link):
        threading.Thread(target=server.handle_request, daemon=True).start()
        monkeypatch.setenv("AWS_ENDPOINT", f"http://{link.address}")
        monkeypatch.setenv("AWS_SKIP_SIGNATURE", "true")
        Bucket("s3://backups").write("part", bytes(3_300_000))
        assert link.connections == 1
