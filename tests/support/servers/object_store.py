"""A mock of S3, Google Cloud Storage and Azure Blob Storage, for what MinIO can't show.

It serves the bucket `backups` on loopback, for the requests of obstore. The vendors differ:

                            S3                         GCS              Azure
    a removal               one request for all        one for each     one request for all
    of a missing file       succeeds                   404              404 for that file
    a file in cold storage  403 InvalidObjectState     stays readable   409 BlobArchived
    replacing a file        needs the right to write   and to delete    needs the right to write
"""

import hashlib
import json
import os
import re
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from email.utils import formatdate
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple
from urllib.parse import parse_qsl, unquote, urlsplit

import pytest

VENDORS = "s3", "gs", "az"
BUCKET = "backups"


class Response(NamedTuple):
    status: int
    body: bytes = b""
    content_type: str = "application/xml"


def error(status: int, code: str) -> Response:
    return Response(status, f"<Error><Code>{code}</Code><Message>No.</Message></Error>".encode())


class ObjectStore(ThreadingHTTPServer):
    """`intercept` gets each request's operation, and may answer in place of the store."""

    def __init__(self, vendor: str) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.vendor = vendor
        self.url = f"{vendor}://{BUCKET}"
        self.files: dict[str, bytes] = {}
        self.written: dict[str, float] = {}
        self.cold: set[str] = set()
        self.may_delete = True
        self.intercept: Callable[[str], Response | None] = lambda operation: None
        self.lock = threading.Lock()

    def handle_error(self, *_: object) -> None:
        """obstore drops the other connections when one request of a removal fails."""

    def get(self, key: str) -> Response:
        if key not in self.files:
            return error(404, "BlobNotFound" if self.vendor == "az" else "NoSuchKey")
        if key in self.cold and self.vendor == "s3":
            return error(403, "InvalidObjectState")
        if key in self.cold and self.vendor == "az":
            return error(409, "BlobArchived")
        return Response(200, self.files[key])

    def put(self, key: str, data: bytes) -> Response:
        if key in self.files and self.vendor == "gs" and not self.may_delete:
            return error(403, "AccessDenied")
        self.files[key], self.written[key] = data, time.time()
        self.cold.discard(key)
        return Response(201 if self.vendor == "az" else 200)

    def delete(self, key: str) -> Response:
        if not self.may_delete:
            return error(403, "AccessDenied")
        if self.files.pop(key, None) is None and self.vendor != "s3":
            return self.get(key)
        return Response(202 if self.vendor == "az" else 204)

    def delete_objects(self, body: str) -> Response:
        rows = [
            f"<Deleted><Key>{key}</Key></Deleted>"
            if self.delete(key).status < 300
            else f"<Error><Key>{key}</Key><Code>AccessDenied</Code><Message>No.</Message></Error>"
            for key in re.findall("<Key>(.*?)</Key>", body)
        ]
        return Response(200, f"<DeleteResult>{''.join(rows)}</DeleteResult>".encode())

    def delete_blobs(self, body: str) -> Response:
        paths = re.findall(r"DELETE (\S+) HTTP", body)
        return batch_response([self.delete(_key_in(path)).status for path in paths])

    def list(self, query: dict[str, str]) -> Response:
        prefix = query.get("prefix", "")
        keys, folders = [], set()
        for key in sorted(self.files):
            is_after = key > query.get("start-after", "") and key >= query.get("startFrom", "")
            if key.startswith(prefix) and is_after:
                name, slash, _ = key[len(prefix) :].partition("/")
                if slash and "delimiter" in query:
                    folders.add(f"{prefix}{name}/")
                else:
                    keys.append(key)
        describe = self._describe_blobs if self.vendor == "az" else self._describe_objects
        return Response(200, describe(keys, sorted(folders)).encode())

    def _describe_objects(self, keys, folders) -> str:
        rows = [
            f"<Contents><Key>{key}</Key><Size>{len(self.files[key])}</Size><LastModified>"
            f"{time.strftime('%FT%TZ', time.gmtime(self.written[key]))}</LastModified></Contents>"
            for key in keys
        ]
        rows += [f"<CommonPrefixes><Prefix>{name}</Prefix></CommonPrefixes>" for name in folders]
        return f"<ListBucketResult>{''.join(rows)}</ListBucketResult>"

    def _describe_blobs(self, keys, folders) -> str:
        rows = [
            f"<Blob><Name>{key}</Name><Properties><Content-Type>binary</Content-Type>"
            f"<Last-Modified>{formatdate(self.written[key], usegmt=True)}</Last-Modified>"
            f"<Content-Length>{len(self.files[key])}</Content-Length></Properties></Blob>"
            for key in keys
        ]
        rows += [f"<BlobPrefix><Name>{name}</Name></BlobPrefix>" for name in folders]
        return f"<EnumerationResults><Blobs>{''.join(rows)}</Blobs></EnumerationResults>"


def batch_response(statuses: list[int]) -> Response:
    """Returns Azure's response to a removal, with a status for each file."""
    parts = [
        f"--batch\r\nContent-Type: application/http\r\nContent-ID: {number}\r\n\r\n"
        f"HTTP/1.1 {status} {HTTPStatus(status).phrase}\r\nContent-Length: 0\r\n\r\n\r\n"
        for number, status in enumerate(statuses)
    ]
    body = "".join([*parts, "--batch--\r\n"]).encode()
    return Response(202, body, "multipart/mixed; boundary=batch")


def _key_in(url: str) -> str:
    return unquote(urlsplit(url).path).lstrip("/").partition("/")[2]


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: ObjectStore

    def log_message(self, *_: object) -> None:
        pass

    def serve(self) -> None:
        store, key = self.server, _key_in(self.path)
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        with store.lock:
            operation, execute = self.route(key, body)
            if not self.path.startswith(f"/{BUCKET}"):
                response = error(
                    404, "ContainerNotFound" if store.vendor == "az" else "NoSuchBucket"
                )
            else:
                response = store.intercept(operation) or execute()
        status, data = response.status, response.body
        span = re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers.get("Range", ""))
        if span and status == 200:
            status, data = 206, data[int(span[1]) : int(span[2]) + 1]
        self.send_response(status)
        if status == 206:
            self.send_header("Content-Range", f"bytes {span[1]}-{span[2]}/{len(response.body)}")
        if not response.body.startswith(b"<Error>"):
            self.send_header("ETag", hashlib.sha256(response.body).hexdigest())
        self.send_header("Last-Modified", formatdate(store.written.get(key), usegmt=True))
        self.send_header("Content-Type", response.content_type)
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(data)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = serve

    def route(self, key: str, body: bytes) -> tuple[str, Callable[[], Response]]:
        store = self.server
        sources = [url for name, url in self.headers.items() if name.endswith("copy-source")]

        def copy() -> Response:
            source = store.get(_key_in(sources[0]))
            return store.put(key, source.body) if source.status == 200 else source

        def head() -> Response:  # The metadata of a file in cold storage stays readable.
            return Response(200, store.files[key]) if key in store.files else store.get(key)

        delete_all = store.delete_blobs if store.vendor == "az" else store.delete_objects
        query = dict(parse_qsl(urlsplit(self.path).query))
        return {
            "GET": ("read", lambda: store.get(key)) if key else ("list", lambda: store.list(query)),
            "HEAD": ("head", head),
            "PUT": ("copy", copy) if sources else ("write", lambda: store.put(key, body)),
            "POST": ("remove", lambda: delete_all(body.decode())),
            "DELETE": ("remove", lambda: store.delete(key)),
        }[self.command]


@contextmanager
def object_store(vendor: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[ObjectStore]:
    """Serves `url`. Each client gets dummy credentials, so that none asks a metadata service."""
    with ObjectStore(vendor) as store:
        endpoint = f"http://127.0.0.1:{store.server_port}"
        account = dict.fromkeys(["private_key", "private_key_id", "client_email"], "")
        account |= {"gcs_base_url": endpoint, "disable_oauth": True}
        for name in filter(re.compile("AWS_|GOOGLE_|AZURE_|SERVICE_ACCOUNT").match, [*os.environ]):
            monkeypatch.delenv(name)
        for name, value in {
            "AWS_ENDPOINT_URL": endpoint,
            "AWS_ACCESS_KEY_ID": "key",
            "AWS_SECRET_ACCESS_KEY": "secret-key",
            "GOOGLE_SERVICE_ACCOUNT_KEY": json.dumps(account),
            "AZURE_STORAGE_ENDPOINT": endpoint,
            "AZURE_STORAGE_ACCOUNT_NAME": "account",
            "AZURE_STORAGE_ACCOUNT_KEY": "a2V5",
        }.items():
            monkeypatch.setenv(name, value)
        threading.Thread(target=store.serve_forever, args=[0.01], daemon=True).start()
        try:
            yield store
        finally:
            store.shutdown()
