"""Three members with short logs, mutual TLS on both ports, and users."""

from pathlib import Path

from kvnode import Client
from tests.support.servers import catch_up
from tests.support.servers.authority import Authority
from tests.support.servers.cluster import Cluster
from tests.support.servers.node import Node

PASSWORD = "secret"
USERS = "root", "app"


class SecureCluster(Cluster):
    """Each of USERS has a certificate for gRPC, and a password for the native port."""

    def __init__(self, folder: Path) -> None:
        env = {"KVNODE_TEST_LOG_KEPT_BYTES": str(catch_up.KEPT_BYTES)}
        super().__init__(folder, 3, *catch_up.FLAGS, "--bcrypt-cost=4", env=env)
        authority = Authority(folder)
        self.use_mutual_tls(authority)
        app = authority.issue("app")
        self.app_credentials = self.credentials._replace(cert=str(app.cert), key=str(app.key))

    def add_users(self) -> None:
        with Client(self.endpoints, timeout=60) as client:
            for user in USERS:
                client.user_add(user, PASSWORD)
                client.role_add(user)
                client.user_grant_role(user, user)
            client.role_grant_permission("app", "READWRITE", "r/", prefix=True)
            client.auth_enable()

    def urls(self, *nodes: Node) -> str:
        """Returns the URLs for gRPC of these members, or else of all."""
        return ",".join(f"https://{node.address}" for node in nodes or self.nodes)

    def root_client(self, node: Node) -> Client:
        return Client(node.endpoint, timeout=60, user="root", password=PASSWORD)

    def root_variables(self) -> dict[str, str]:
        """Returns the variables with which commands reach the first member as root."""
        return {
            "KVNODE_ENDPOINTS": self.urls(self.nodes[0]),
            "KVNODE_CACERT": self.credentials.cacert,
            "KVNODE_CERT": self.credentials.cert,
            "KVNODE_KEY": self.credentials.key,
            "KVNODE_COMMAND_TIMEOUT": "60s",
        }
