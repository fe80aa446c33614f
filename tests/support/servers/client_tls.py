"""Mutual TLS on the client port of a single kvnode or etcd."""

from typing import TypeVar

from kvnode.client.credentials import Credentials
from tests.support.servers.authority import Authority
from tests.support.servers.etcd import Etcd
from tests.support.servers.node import Node

S = TypeVar("S", Node, Etcd)


class ClientTls:
    """The settings of servers and their client. Without an authority, they use no TLS."""

    def __init__(self, authority: Authority | None) -> None:
        self.scheme = "http"
        self.credentials = Credentials()
        self._flags: list[str] = []
        if authority:
            own, client, ca = authority.member(), authority.issue("client"), authority.root.cert
            self.scheme = "https"
            self.credentials = Credentials(str(ca), str(client.cert), str(client.key))
            self._flags = [
                f"--cert-file={own.cert}",
                f"--key-file={own.key}",
                f"--trusted-ca-file={ca}",
                "--client-cert-auth",
            ]

    def configure(self, server: S) -> S:
        """Changes the flags of a server that has not started, and returns it."""
        plain, wanted = f"http://{server.address}", f"{self.scheme}://{server.address}"
        server.argv = [wanted if word == plain else word for word in server.argv] + self._flags
        if isinstance(server, Node):
            server.argv.append("--zmq-insecure")
        return server
