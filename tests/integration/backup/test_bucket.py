"""A bucket on a real S3 server, behind a bad network."""

import hashlib
import random
import ssl
import threading
from base64 import b64encode
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from kvnode.backup.files import storage
from kvnode.backup.files.storage import Bucket
from kvnode.base.errors import DiskError
from tests.support.faults.tcp_proxy import Flow, TcpProxy
from tests.support.servers.authority import Authority
from tests.support.servers.s3 import Minio, s3_bucket


class Link(TcpProxy):
    """Records the requests. It can lose the next response after some bytes, without closing."""

    loses_after: int | None = None
    sent = b""

    async def forward(self, flow: Flow) -> None:
        is_lost = False
        while data := await flow.read():
            if flow.lane is self.up:
                self.sent += data
            elif self.loses_after is not None and not is_lost:
                self.loses_after -= len(data)
                if self.loses_after < 0:
                    self.loses_after, is_lost = None, True
            if not is_lost:
                await flow.write(data)


@pytest.fixture(scope="module")
def minio() -> Iterator[Minio]:
    with pytest.MonkeyPatch.context() as patch, s3_bucket(patch, locked=True) as server:
        yield server


@pytest.fixture
def link(minio: Minio, monkeypatch: pytest.MonkeyPatch) -> Iterator[Link]:
    monkeypatch.setattr(storage, "STALL_SECONDS", 0.2)
    monkeypatch.setattr(storage, "ATTEMPTS", 8)  # for a busy machine
    with Link(minio.port) as link:
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://{link.address}")
        yield link


def test_each_request_is_repeated_after_a_lost_response(link: Link) -> None:
    warnings: list[str] = []
    bucket = Bucket("s3://backups/lost", warnings.append)
    for request, result in [
        (lambda: bucket.write("a", b"data"), None),
        (lambda: bucket.copy("a", "b"), None),
        (lambda: bucket.remove(iter(["a"])), None),
        (lambda: bucket.read("b"), b"data"),
        (lambda: [*bucket.listing().files], ["b"]),
    ]:
        warnings.clear()
        link.loses_after = 0
        assert request() == result and "timed out" in warnings[0]
    with pytest.raises(FileNotFoundError):
        bucket.read("a")


def test_a_download_that_stops_halfway_is_repeated(link: Link) -> None:
    warnings: list[str] = []
    bucket, data = Bucket("s3://backups", warnings.append), random.Random(0).randbytes(200_000)
    bucket.write("half", data)
    link.loses_after = 100_000
    assert bucket.read("half") == data and "timed out" in warnings[0]


def test_an_upload_has_the_checksum_that_object_lock_needs(link: Link) -> None:
    """Amazon demands the header. Not every version of MinIO does."""
    Bucket("s3://backups").write("locked", b"data")
    assert b"x-amz-checksum-sha256: " + b64encode(hashlib.sha256(b"data").digest()) in link.sent


@pytest.mark.slow(seconds=90)
def test_slow_transfers_are_not_cut_off(minio: Minio, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each takes longer than obstore's default limit for a request."""
    data = random.Random(0).randbytes(3_300_000)
    with TcpProxy(minio.port, 100_000) as link:
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://{link.address}")
        bucket = Bucket("s3://backups", pytest.fail)
        bucket.write("part", data)
        assert bucket.read("part") == data
        assert link.up.bytes + link.down.bytes < 2.1 * len(data)


@pytest.mark.parametrize(
    ("name", "value", "cause"),
    [
        ("AWS_REGION", "us-east-1", "NoSuchBucket: The specified bucket does not exist"),
        ("AWS_SECRET_ACCESS_KEY", "wrong", "403 Forbidden: SignatureDoesNotMatch"),
        ("AWS_ENDPOINT_URL", "https://{}", "does not speak TLS"),
        ("AWS_ALLOW_HTTP", "false", "needs https://"),
    ],
)
def test_a_wrong_setting_is_named(
    link: Link, monkeypatch: pytest.MonkeyPatch, name: str, value: str, cause: str
) -> None:
    monkeypatch.setenv(name, value.format(link.address))
    with pytest.raises(DiskError, match=cause):
        Bucket("s3://missing").read("a")


def test_the_attempts_end(link: Link, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(storage, "ATTEMPTS", 2)
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:1")
    with pytest.raises(DiskError, match="Connection refused"):
        Bucket("s3://backups").listing()


def test_an_unknown_ca_is_named_and_the_advice_works(
    link: Link, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority, context = Authority(tmp_path), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    own = authority.server()
    context.load_cert_chain(own.cert, own.key)
    with HTTPServer(("127.0.0.1", 0), BaseHTTPRequestHandler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"https://127.0.0.1:{server.server_port}")
        with pytest.raises(DiskError, match="unknown CA; set SSL_CERT_FILE"):
            Bucket("s3://backups").listing()
        monkeypatch.setenv("SSL_CERT_FILE", str(authority.root.cert))
        with pytest.raises(DiskError, match="501 Not Implemented"):
            Bucket("s3://backups").listing()
        server.shutdown()
