"""The handler of kvnodepb.LeaseOwners/Owned.

A lease's owner is the user and the address that requested it. A client lists an owner's leases
here, page by page, in order to purge them (codec/lease_messages). The Purge RPC needs no handler,
because it takes the path of a LeaseRevoke.
"""

from google.protobuf.message import Message

from kvnode._core.lease.owners import owned_leases
from kvnode.base.codes import Code
from kvnode.base.versions import FORMAT_LEASE_OWNERS
from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.server.gateway.handlers.calls import Reply, linearizable
from kvnode.server.gateway.handlers.errors import refusal
from kvnode.server.gateway.member.local_member import LocalMember


@linearizable
def list_page(node: LocalMember, request: kvnodepb.OwnedLeasesRequest, reply: Reply) -> Message:
    """List some of the leases of a user or an address."""
    if not request.user and not request.address:
        raise refusal(Code.MALFORMED, "it names neither a user nor an address")
    if node.status().format < FORMAT_LEASE_OWNERS:
        raise refusal(Code.NEEDS_UPGRADE)
    reader = node.snapshot()
    if isinstance(reader, Code):
        raise refusal(reader)
    page, following = owned_leases(
        reader, request.user.encode(), request.address.encode(), request.start
    )
    leases = [kvnodepb.OwnedLease(ID=lease, has_keys=has_keys) for lease, has_keys in page]
    return kvnodepb.OwnedLeasesResponse(header=node.header(), leases=leases, next=following)
