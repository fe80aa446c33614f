"""The settings with which the members of a new cluster use their certificates.

They are an EnvironmentFile for deploy/kvnode.service. The names start with ETCD_, like the lines
that `kvnode member add` prints. So those lines take effect when they are appended to a copy.
"""

from kvnode.base.connections.ports import CLIENT_PORT, PEER_PORT, join_host_port

_TEMPLATE = """\
# Copy this file to /etc/default/kvnode, and the member's certificates to /etc/kvnode/.
ETCD_NAME={name}
ETCD_ADVERTISE_CLIENT_URLS={client_url}
ETCD_INITIAL_ADVERTISE_PEER_URLS={peer_url}

ETCD_INITIAL_CLUSTER={cluster}
ETCD_INITIAL_CLUSTER_TOKEN={token}

ETCD_LISTEN_CLIENT_URLS=https://0.0.0.0:2379
ETCD_CERT_FILE=/etc/kvnode/server.crt
ETCD_KEY_FILE=/etc/kvnode/server.key
ETCD_TRUSTED_CA_FILE=/etc/kvnode/ca.crt
ETCD_CLIENT_CERT_AUTH=true

ETCD_LISTEN_PEER_URLS=https://0.0.0.0:2380
ETCD_PEER_CERT_FILE=/etc/kvnode/peer.crt
ETCD_PEER_KEY_FILE=/etc/kvnode/peer.key
ETCD_PEER_TRUSTED_CA_FILE=/etc/kvnode/peer-ca.crt
ETCD_PEER_CLIENT_CERT_AUTH=true
"""


def bootstrap_settings(hosts: dict[str, str], token: str) -> dict[str, str]:
    """Takes the host of each member by its name, and returns the text of its file.

    It returns no files if members share a host, or if a host is a wildcard.
    """
    if len(set(hosts.values())) < len(hosts) or any("*" in host for host in hosts.values()):
        return {}
    cluster = ",".join(f"{name}={_url(host, PEER_PORT)}" for name, host in hosts.items())
    return {
        name: _TEMPLATE.format(
            name=name,
            client_url=_url(host, CLIENT_PORT),
            peer_url=_url(host, PEER_PORT),
            cluster=cluster,
            token=token,
        )
        for name, host in hosts.items()
    }


def _url(host: str, port: int) -> str:
    return f"https://{join_host_port(host, port)}"
