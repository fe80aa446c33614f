"""The `alarm` commands, compatible with etcdctl."""

from kvnode.cli.fault import partly_done
from kvnode.cli.flags import Args
from kvnode.cli.global_flags import client_command, request
from kvnode.client.client import Client
from kvnode.client.results import Alarm, AlarmResult, Header


def _lines(response: AlarmResult) -> list[str]:
    return [f"memberID:{alarm.member_id} alarm:{alarm.alarm}" for alarm in response.alarms]


@client_command(argument_error="alarm list command accepts no arguments")
def list_command(args: Args) -> None:
    """Lists the active alarms. It prints nothing if all is well.

    # Find out why writes are refused
    kvnode alarm list

    NOSPACE means that the data has reached its quota. CORRUPT means that a member's data is
    corrupt.
    """
    request(args, Client.alarms, _lines)


@client_command(argument_error="alarm disarm command accepts no arguments")
def disarm(args: Args) -> None:
    """Clears all alarms.

    # Clear the alarms after you have removed their cause
    kvnode alarm disarm
    """

    def disarm_all(client: Client) -> AlarmResult:
        disarmed: list[Alarm] = []
        for active in client.alarms().alarms:
            with partly_done(f"{len(disarmed)} of the alarms were disarmed"):
                disarmed += client.alarms("DEACTIVATE", active.alarm, active.member_id).alarms
        return AlarmResult(header=Header.decode(b""), alarms=disarmed)

    request(args, disarm_all, _lines)


alarm = {"list": list_command, "disarm": disarm}
