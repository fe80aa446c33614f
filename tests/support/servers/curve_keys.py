"""CURVE keys for a node's native port and for one client."""

from copy import copy
from pathlib import Path

import zmq

from kvnode.client.credentials import Credentials


class CurveKeys:
    """Writes new keys into `folder`. They are in Z85, as in the files."""

    def __init__(self, folder: Path) -> None:
        self.server_public, server_secret = zmq.curve_keypair()
        self.client_public, self.client_secret = zmq.curve_keypair()
        self.flags = [
            f"--zmq-key-file={_write(folder / 'server.curve', server_secret)}",
            f"--zmq-allowed-keys-file={_write(folder / 'allowed-keys', self.client_public)}",
        ]
        """For a node that allows only this client."""
        self.credentials = Credentials(
            curve_key=_write(folder / "client.curve", self.client_secret),
            curve_server_key=self.server_public.decode(),
        )

    def unknown(self) -> CurveKeys:
        """Returns the keys of a client that the node doesn't allow. It has no `credentials`."""
        other = copy(self)
        other.client_public, other.client_secret = zmq.curve_keypair()
        del other.credentials
        return other

    def for_go(self) -> dict[str, str]:
        """Returns the fields of the Go client's `Curve`."""
        return {"ServerKey": self.server_public.decode(), "SecretKey": self.client_secret.decode()}

    def socket_options(self) -> dict[int, bytes]:
        """Returns the options for the client's DEALER."""
        return {
            zmq.CURVE_SERVERKEY: self.server_public,
            zmq.CURVE_PUBLICKEY: self.client_public,
            zmq.CURVE_SECRETKEY: self.client_secret,
        }


def _write(path: Path, key: bytes) -> str:
    path.touch(0o600)
    path.write_bytes(key)
    return str(path)
