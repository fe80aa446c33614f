"""The words that name a client, for `kvnode limit` and `kvnode lease purge`."""

from kvnode.base.connections.source_address import maybe_host
from kvnode.cli.fault import EXIT_ARGS, Fault
from kvnode.cli.flags import Args, positional

CLIENT_USAGE = "{user NAME | address IP}"


def named_client(args: Args) -> tuple[str, str]:
    """Returns the user and the address, of which one is empty. Errors: Fault."""
    error = "name the client with `user NAME` or `address IP`"
    hint = "the flag --user is for your own login"
    word, value = positional(args, 2, error, hint)
    if word == "user" and value and value.isprintable():
        return value, ""
    if word != "address":
        raise Fault(error, EXIT_ARGS)
    if (address := maybe_host(value)) is None:
        hint = "give it as `kvnode top` shows it, without a port"
        raise Fault(f"{value!r} is not an IP address", EXIT_ARGS, hint)
    return "", address
