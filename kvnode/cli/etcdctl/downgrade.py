"""The `downgrade` commands, compatible with etcdctl."""

from kvnode.cli.fault import EXIT_ARGS, Fault
from kvnode.cli.flags import Args, positional
from kvnode.cli.global_flags import client_command, request


def _downgrade(args: Args, action: str, version: str = "") -> None:
    request(
        args,
        lambda client: client.downgrade(action, version),
        lambda response: [
            f"Downgrade {action.lower()} success, cluster version {response.version}"
        ],
        unsupported=["fields"],
    )


def _target(args: Args) -> str:
    error = "too many arguments" if args.positional else "TARGET_VERSION not provided"
    (version,) = positional(args, 1, error)
    if not version:
        raise Fault("target version not provided", EXIT_ARGS)
    return version


@client_command("TARGET_VERSION")
def validate(args: Args) -> None:
    """Checks whether the cluster can report an older version of etcd.

    # Check, but change nothing
    kvnode downgrade validate 3.6
    """
    _downgrade(args, "VALIDATE", _target(args))


@client_command("TARGET_VERSION")
def enable(args: Args) -> None:
    """Makes the members report an older version of etcd.

    # Report version 3.6 from now on
    kvnode downgrade enable 3.6

    This exists for tools that manage etcd. It does not undo `kvnode upgrade finish`.
    """
    _downgrade(args, "ENABLE", _target(args))


@client_command()
def cancel(args: Args) -> None:
    """Cancels the downgrade that is in progress.

    # Undo `kvnode downgrade enable`
    kvnode downgrade cancel
    """
    _downgrade(args, "CANCEL")


downgrade = {"validate": validate, "enable": enable, "cancel": cancel}
