"""Handlers of kvnodepb.Upgrade. The rules are in server/consensus/upgrade.

Upgraded members keep storing and sending the old format (see the glossary), which stays in force
until the operator finishes the upgrade. Until then, a downgrade is possible.
"""

from google.protobuf.message import Message

from kvnode.base.codes import Code
from kvnode.net.members import MemberOp
from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.server.gateway.handlers.calls import Reply
from kvnode.server.gateway.handlers.cluster import change_author
from kvnode.server.gateway.member.local_member import LocalMember


def status(node: LocalMember, request: kvnodepb.UpgradeStatusRequest, reply: Reply) -> None:
    """Report the format in force, and the version that each member last published."""

    def respond() -> Message:
        members = [
            kvnodepb.MemberVersion(
                ID=row.id, name=row.name, version=row.version, newest_format=row.format
            )
            for row in node.members()
        ]
        return kvnodepb.UpgradeStatusResponse(
            header=node.header(), format_in_force=node.status().format, members=members
        )

    if request.linearizable:
        node.wait_read_index(reply.then(respond))
    else:
        reply.run(respond)


def finish(node: LocalMember, request: Message, reply: Reply) -> None:
    """Put the newest format in force, and respond once this member has applied that."""

    def respond() -> Message:
        return kvnodepb.UpgradeFinishResponse(
            header=node.header(), format_in_force=node.status().format
        )

    def done(code: int, detail: bytes) -> None:
        if code == Code.NOT_UPGRADED:
            reply.settle(code, detail)
        else:
            reply.then(respond)(code)

    node.change_member(
        MemberOp.FINISH_UPGRADE, member=0, row=None, done=done, author=change_author(node, reply)
    )
