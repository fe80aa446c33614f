"""The record that a cluster was bootstrapped, kept in a Kubernetes ConfigMap.

A pod with an empty volume can't tell a first installation from the loss of its data. If a majority
of the pods lost their volumes, they would bootstrap a second, empty cluster. So a directory must
acquire an initial member's ID here before it uses that ID, and only the first to ask gets it.

The members create the ConfigMap themselves. It belongs to no release and to no volume, so it
outlives an upgrade, a rollback, an uninstall and the loss of all volumes. Its data:

    cluster        the ID of the only cluster whose members may serve
    founder.NAME   the random ID of the data directory that may be the initial member NAME
    member.ID      ID, or "removed-ID" after the cluster was recovered without this member

Each value is written with server-side apply, by a field manager that is named after the value. The
API server then accepts the same value again and refuses any other, in one atomic step. Unlike a
POST, this also lets RBAC restrict the right to create to one name.
"""

import http.client
import json
import os
import ssl
from contextlib import closing
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

from kvnode.base.errors import UnavailableError

SERVICE_ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
TIMEOUT_SECONDS = 3.0


def acquire(configmap: str, key: str, value: str, force: bool = False) -> str | None:
    """Sets a key, unless it has another value. With `force`, replaces that value.

    Returns the ConfigMap's UID, or None if the key has another value. Errors: UnavailableError,
    after which the key may or may not be set. Blocking: on the API server of this pod's cluster.
    """
    query = urlencode({"fieldManager": f"kvnode-{value}", "force": str(force).lower()})
    wanted = {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": configmap},
        "data": {key: value},
    }
    try:
        status, response = _patch(f"configmaps/{quote(configmap)}?{query}", wanted)
        if status in (http.client.OK, http.client.CREATED):
            return str(response["metadata"]["uid"])
        causes = response.get("details", {}).get("causes", ())
        if any(cause["reason"] == "FieldManagerConflict" for cause in causes):
            return None
        why = response["message"]
    except (OSError, http.client.HTTPException, ValueError, KeyError) as error:
        why = f"{type(error).__name__}: {error}"
    raise UnavailableError(f"the ConfigMap {configmap} can't be written ({why})")


def acquire_cluster(configmap: str, cluster: int, force: bool = False) -> bool:
    """Like `acquire`, for the cluster's ID. Returns whether the record now names this cluster."""
    return acquire(configmap, "cluster", f"{cluster:x}", force) is not None


def acquire_member(configmap: str, member: int) -> bool:
    """Like `acquire`. Returns False if `remove_member` was called for this member."""
    return acquire(configmap, f"member.{member:x}", f"{member:x}") is not None


def remove_member(configmap: str, member: int) -> None:
    """Keeps a member from starting again. The errors are those of `acquire`."""
    acquire(configmap, f"member.{member:x}", f"removed-{member:x}", force=True)


def _patch(resource: str, body: object) -> tuple[int, dict[str, Any]]:
    """Applies an object in this pod's namespace. Returns the HTTP status and the response."""
    namespace = (SERVICE_ACCOUNT / "namespace").read_text().strip()
    token = (SERVICE_ACCOUNT / "token").read_text().strip()  # The kubelet renews it.
    # Since Python 3.13, the default context refuses the CA certificates of older clusters.
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.load_verify_locations(SERVICE_ACCOUNT / "ca.crt")
    host = os.environ["KUBERNETES_SERVICE_HOST"]
    port = int(os.environ["KUBERNETES_SERVICE_PORT"])
    connection = http.client.HTTPSConnection(host, port, timeout=TIMEOUT_SECONDS, context=tls)
    with closing(connection):
        connection.request(
            "PATCH",
            f"/api/v1/namespaces/{namespace}/{resource}",
            json.dumps(body),
            {"Authorization": f"Bearer {token}", "Content-Type": "application/apply-patch+yaml"},
        )
        response = connection.getresponse()
        return response.status, json.load(response)
