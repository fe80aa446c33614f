"""A real S3 server for tests: MinIO, which is installed on first use."""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.support.servers.process import Server, free_ports
from tests.support.servers.programs import program

_KEY, _SECRET = "key", "secret-key"  # as in the documents


class Minio(Server):
    """Serves `folder` on `port`."""

    name = "minio"

    def __init__(self, folder: str) -> None:
        (self.port,) = free_ports(1)
        super().__init__(
            [
                "minio",
                "server",
                f"--address=127.0.0.1:{self.port}",
                f"--certs-dir={folder}/certs",
                f"{folder}/data",
            ],
            lambda line: line.startswith("API:"),
            {
                "MINIO_ROOT_USER": _KEY,
                "MINIO_ROOT_PASSWORD": _SECRET,
                "MINIO_BROWSER": "off",
                "MINIO_UPDATE": "off",
                "MINIO_CI_CD": "on",
            },
        )  # the last one saves memory

    def _launch(self):
        self.argv[0] = str(program("minio"))  # only now, so that `make check` installs nothing
        return super()._launch()


@contextmanager
def s3_bucket(monkeypatch: pytest.MonkeyPatch, locked: bool = False) -> Iterator[Minio]:
    """Serves the bucket `backups` at AWS_ENDPOINT_URL. `locked` turns on Object Lock."""
    import botocore.session  # `make test` does not install it

    with tempfile.TemporaryDirectory() as folder, Minio(folder) as server:
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.port}")
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", _KEY)
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", _SECRET)
        admin = botocore.session.Session().create_client("s3", "us-east-1")
        admin.create_bucket(Bucket="backups", ObjectLockEnabledForBucket=locked)
        if locked:
            admin.put_object_lock_configuration(
                Bucket="backups",
                ObjectLockConfiguration={
                    "ObjectLockEnabled": "Enabled",
                    "Rule": {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 1}},
                },
            )
        admin.close()
        yield server
