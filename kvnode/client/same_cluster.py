"""Finds out whether two clients reach the same cluster. It works on etcd, and through proxies."""

import secrets

from kvnode.client.client import Client

_PROBE_LEASE_SECONDS = 60


def is_same_cluster(first: Client, second: Client) -> bool:
    """Needs no permission on any key. Errors: those of `Client`.

    Equal IDs prove nothing: clusters that were bootstrapped with the same flags have the same
    cluster ID, and a copied data directory keeps its store ID too. So this then grants a random
    lease through `second`, and looks for it through `first`. Unlike a key, a lease makes no
    revision, and expires if this process is killed.
    """
    identities = first.store_identity(), second.store_identity()
    cluster_ids = {identity.cluster_id for identity in identities}
    store_ids = {identity.store_id for identity in identities if identity.store_id}
    if len(cluster_ids) > 1 or len(store_ids) > 1:
        return False
    lease = second.grant(_PROBE_LEASE_SECONDS, secrets.randbits(62) + 1)
    try:
        return first.time_to_live(lease.id).ttl != -1
    finally:
        second.revoke(lease.id)
