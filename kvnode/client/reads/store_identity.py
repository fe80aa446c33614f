"""Asks which store is behind a link. It works on etcd too, which has only a cluster ID.

A cluster ID comes from flags, so two stores can have the same one. kvnode also has a random store
ID, which it reports with the revision for a time (REVISION_AT). `from_upgrade` says that the store
had been serving without one, so older references to it have only its cluster ID.
"""

from kvnode.base.codes import Code, Kind
from kvnode.base.errors import RequestError
from kvnode.base.wire import protos
from kvnode.client.links.link import Link
from kvnode.client.results import Response, RevisionAtResult, StoreIdentity, UpgradeStatusResult

_NOW = protos.RevisionAtRequest.encode(now=True)
_ANY_KEY = protos.RangeRequest.encode(key=b"\0", count_only=True)


async def store_identity(link: Link, timeout: float | None) -> StoreIdentity:
    """Reads linearizably, and needs no permission on any key. Errors: those of `Link.call`."""
    try:
        response: RevisionAtResult = await link.request(Kind.REVISION_AT, _NOW, timeout)
    except RequestError as error:
        if error.code != Code.UNKNOWN_KIND:
            raise
        return await _identity_of_etcd(link, timeout)
    return StoreIdentity(
        cluster_id=response.header.cluster_id,
        store_id=response.store_id,
        from_upgrade=response.store_id_from_upgrade,
        revision=response.revision_at,
        now_ms=response.now_ms,
    )


async def format_in_force(link: Link, timeout: float | None) -> int:
    """Returns the cluster's data format, or 0 on etcd. Errors: those of `Link.call`."""
    body = protos.UpgradeStatusRequest.encode(linearizable=True)
    try:
        status: UpgradeStatusResult = await link.request(Kind.UPGRADE_STATUS, body, timeout)
    except RequestError as error:
        if error.code != Code.UNKNOWN_KIND:
            raise
        return 0
    return status.format_in_force


async def _identity_of_etcd(link: Link, timeout: float | None) -> StoreIdentity:
    try:
        body = await link.call(Kind.RANGE, _ANY_KEY, timeout)
    except RequestError as error:
        if error.code != Code.PERMISSION_DENIED:
            raise
        # An empty Txn needs no permission, but is serializable. etcd refuses a Range only after
        # the member has caught up with the leader, so the revision is recent all the same.
        # The Txn changes nothing, so it may be resent.
        body = await link.call(Kind.TXN, b"", timeout, repeats=True)
    header = Response.decode(body).header
    return StoreIdentity(
        cluster_id=header.cluster_id,
        store_id=0,
        from_upgrade=False,
        revision=header.revision,
        now_ms=0,
    )
