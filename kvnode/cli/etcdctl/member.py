"""The `member` commands and `move-leader`, compatible with etcdctl. IDs are hexadecimal."""

import re
from collections.abc import Callable, Iterator
from typing import Any

from kvnode.base.errors import KvnodeError
from kvnode.cli.etcdctl.kv import CONSISTENCY, is_serializable
from kvnode.cli.fault import EXIT_ARGS, Fault
from kvnode.cli.flags import Args, Flag, positional, switch
from kvnode.cli.global_flags import client_command, connect, endpoints, output, request
from kvnode.cli.output.formats import quote
from kvnode.cli.output.tables import row_lines
from kvnode.client.client import Client

_HEAD = ("ID", "Status", "Name", "Peer Addrs", "Client Addrs", "Is Learner")
_ID_HINT = "`kvnode member list` shows the IDs"


@client_command("", CONSISTENCY)
def list_command(args: Args) -> None:
    """Lists all members in the cluster.

    # Show the members with their IDs and addresses
    kvnode member list -w table

    # List them while the cluster has no quorum
    kvnode member list --consistency s

    The columns are ID, status, name, peer URLs, client URLs, and whether the member is a learner.
    """
    out = output(args)
    serializable = is_serializable(args.consistency)
    with connect(args) as client:
        response = client.member_list(serializable=serializable)
    rows = [
        (
            f"{member.id:x}",
            "started" if member.name else "unstarted",
            member.name,
            ",".join(member.peer_urls),
            ",".join(member.client_urls),
            member.is_learner,
        )
        for member in response.members
    ]
    out.show(response, lambda _: row_lines(out, _HEAD, rows))


@client_command(
    "NAME",
    Flag("peer-urls", "Peer URLs of the new member, separated by commas"),
    switch("learner", "Keep it a learner until `member promote`  [promote it once it catches up]"),
)
def add(args: Args) -> None:
    """Adds a member, and prints the settings to start it with.

    # Announce a new member, before you start it
    kvnode member add n4 --peer-urls http://10.0.0.4:2380

    The member begins as a learner: it copies the data, but does not vote. It becomes a voter when
    it has caught up.
    """
    if not args.positional:
        raise Fault("member name not provided", EXIT_ARGS, "kvnode member add NAME --peer-urls=URL")
    meant = "".join(
        f", did you mean --peer-urls={text}"
        for text in args.positional
        if text.lower().startswith("http")
    )
    (name,) = positional(args, 1, f"too many arguments{meant}")
    urls = _peer_urls(args)

    def lines(response: Any) -> Iterator[str]:
        new = response.member
        kind = " as learner" if new.is_learner else ""
        cluster = ",".join(
            f"{name if member.id == new.id else member.name}={url}"
            for member in response.members
            for url in member.peer_urls
        )
        yield f"Member {new.id:16x} added{kind} to cluster {response.header.cluster_id:16x}\n"
        yield f"ETCD_NAME={quote(name)}"
        yield f"ETCD_INITIAL_CLUSTER={quote(cluster)}"
        yield f"ETCD_INITIAL_ADVERTISE_PEER_URLS={quote(args.peer_urls)}"
        yield 'ETCD_INITIAL_CLUSTER_STATE="existing"'

    request(
        args,
        lambda client: client.member_add(urls, learner=args.learner),
        lines,
        unsupported=["fields"],
    )


@client_command("MEMBER-ID")
def remove(args: Args) -> None:
    """Removes a member from the cluster.

    # Remove a member permanently; `kvnode member list` shows the IDs
    kvnode member remove 8e9e05c52164694d
    """
    _change(args, "removed from", Client.member_remove, _member_id(args))


@client_command("MEMBER-ID")
def promote(args: Args) -> None:
    """Promotes a learner that has caught up to a voter.

    # Let a member that was added with --learner vote
    kvnode member promote 8e9e05c52164694d
    """
    _change(args, "promoted in", Client.member_promote, _member_id(args))


@client_command("MEMBER-ID", Flag("peer-urls", "The member's new peer URLs"))
def update(args: Args) -> None:
    """Changes the peer URLs of a member.

    # Tell the cluster that a member has a new address
    kvnode member update 8e9e05c52164694d --peer-urls http://10.0.0.9:2380
    """
    _change(args, "updated in", Client.member_update, _member_id(args), _peer_urls(args))


member = {"list": list_command, "add": add, "remove": remove, "promote": promote, "update": update}


@client_command("MEMBER-ID")
def move_leader(args: Args) -> None:
    """Transfers leadership to another member. The endpoint may be any member.

    # Make this member the leader; `kvnode member list` shows the IDs
    kvnode move-leader 8e9e05c52164694d
    """
    target = _member_id(args, "move-leader command needs 1 argument")
    out = output(args, unsupported=["table", "fields", "protobuf"])
    leader, endpoint = _find_leader(args)
    with connect(args, endpoint) as client:
        response = client.move_leader(target)
    out.show(response, f"Leadership transferred from {leader:x} to {target:x}")


def _find_leader(args: Args) -> tuple[int, str]:
    """Returns the leader's ID and its endpoint."""
    leader = 0
    failure: KvnodeError | None = None
    for url in endpoints(args):
        try:
            with connect(args, url) as client:
                status = client.status()
        except KvnodeError as error:
            failure = error
            continue
        leader = status.leader or leader
        if leader and leader == status.header.member_id:
            return leader, url
    if not leader:
        raise failure or Fault("the cluster has no leader", hint="try again in a moment")
    with connect(args) as client:
        members = client.member_list(serializable=True).members
    native = endpoints(args)[0].startswith("tcp:")
    for member in members:
        urls = member.zmq_urls if native else member.client_urls
        if member.id == leader and urls:
            return leader, ",".join(urls)
    raise Fault(
        f"no leader endpoint given at [{' '.join(endpoints(args))}]",
        EXIT_ARGS,
        f"the leader is {leader:x}: add its endpoint to --endpoints",
    )


def _change(args: Args, done: str, method: Callable[..., Any], member: int, *more: Any) -> None:
    request(
        args,
        lambda client: method(client, member, *more),
        lambda response: [f"Member {member:16x} {done} cluster {response.header.cluster_id:16x}"],
        unsupported=["fields"],
    )


def _peer_urls(args: Args) -> list[str]:
    if not args.peer_urls:
        raise Fault("member peer urls not provided", EXIT_ARGS, "add --peer-urls=http://HOST:2380")
    return list(args.peer_urls.split(","))


def _member_id(args: Args, missing: str = "member ID is not provided") -> int:
    (text,) = positional(args, 1, missing, _ID_HINT)
    if not re.fullmatch(r"(0x)?0*[0-9a-f]{1,16}\s*", text, re.IGNORECASE):
        raise Fault(f'bad member ID arg ("{text}"), expecting ID in Hex', EXIT_ARGS, _ID_HINT)
    return int(text, 16)
