"""The `upgrade` commands. docs/guides/upgrade.md says how they are used."""

from typing import Any

from kvnode.base.codes import Code, Kind
from kvnode.base.errors import RequestError, UncertainError
from kvnode.base.wire import protos
from kvnode.cli.etcdctl.kv import CONSISTENCY, is_serializable
from kvnode.cli.fault import EXIT_FEATURE, EXIT_UNKNOWN, Fault
from kvnode.cli.flags import Args
from kvnode.cli.global_flags import client_command, connect, output
from kvnode.cli.output.tables import row_lines
from kvnode.client import results
from kvnode.client.client import Client

_HEAD = ("ID", "Name", "Version", "Newest Format", "Format In Force")
FINISH_SECONDS = 15.0  # the leader waits for members that don't respond


@client_command("", CONSISTENCY)
def status(args: Args) -> None:
    """Lists each member's version of kvnode, and the data format in force.

    # See which members still run the old version
    kvnode upgrade status -w table

    A member that is down is listed with the version that it last ran.
    """
    out = output(args, unsupported=["fields"])
    body = protos.UpgradeStatusRequest.encode(linearizable=not is_serializable(args.consistency))
    with connect(args) as client:
        response = _call(client, Kind.UPGRADE_STATUS, body)
    rows = [
        (
            f"{member.id:x}",
            member.name,
            member.version or "unstarted",
            member.newest_format or "",
            response.format_in_force,
        )
        for member in response.members
    ]
    out.show(response, lambda _: row_lines(out, _HEAD, rows))


@client_command()
def finish(args: Args) -> None:
    """Switches the cluster to the newest data format. This can't be undone.

    # Finish, once you are sure that you will not need to downgrade
    kvnode upgrade finish

    It is refused unless every member is up and runs the new version. Repeating it is harmless.
    """
    out = output(args, unsupported=["table", "fields"])
    with connect(args, timeout=FINISH_SECONDS) as client:
        try:
            response = _call(client, Kind.UPGRADE_FINISH, b"")
        except UncertainError as error:
            hint = "run it again, which is harmless; until it succeeds, do not downgrade any member"
            raise Fault(str(error), EXIT_UNKNOWN, hint) from None
    out.show(
        response,
        f"Format {response.format_in_force} is in force, the newest that the members can write",
    )


upgrade = {"status": status, "finish": finish}


def _call(client: Client, kind: Kind, body: bytes) -> Any:
    try:
        return results.decode(kind, client.call(kind, body, repeats=kind.request.repeats))
    except RequestError as error:
        if error.code != Code.UNKNOWN_KIND:
            raise
        raise Fault(
            "`kvnode upgrade` needs a cluster of kvnode, and this server is not kvnode",
            EXIT_FEATURE,
            "`kvnode endpoint status` shows the version of etcd",
        ) from None
