"""`kvnode ui`, which serves the console. It imports kvnode.console only when it runs."""

import signal
import sys
from contextlib import ExitStack, suppress
from copy import copy
from functools import partial

from kvnode.base.errors import UnavailableError
from kvnode.base.system.interrupts import interrupt
from kvnode.cli import global_flags
from kvnode.cli.fault import hint_for
from kvnode.cli.flags import Args, number, switch
from kvnode.cli.output.stdio import report, write_line

_CALL_SECONDS = 10.0


@global_flags.client_command(
    "",
    number("port", "The port on 127.0.0.1  [any free one]", default=0, least=0, most=65535),
    switch("read-only", "Refuse every change"),
    switch("no-browser", "Print the address, but do not open it"),
)
def ui(args: Args) -> None:
    """Shows the store in a browser: keys, their history, and the cluster.

    # Open the console in your browser
    kvnode ui

    # Look at another cluster, without the risk of changing it
    kvnode ui --context prod --read-only

    It works with kvnode and etcd, and runs until you press Ctrl-C. The address that it prints has a
    secret token. Anybody on this machine who knows it can act as your user.
    """
    from kvnode.client.load import CONSOLE_NAME
    from kvnode.console import access, open_browser, server

    credentials = global_flags.credentials(args)
    connect = partial(global_flags.connect, timeout=_CALL_SECONDS, name=CONSOLE_NAME)
    signal.signal(signal.SIGTERM, interrupt)
    with ExitStack() as stack:
        listener = stack.enter_context(server.listen(args.port))
        user = global_flags.acting_user(args)
        _, password = global_flags.login(args)
        anonymous = partial(connect, _without_login(args)) if password else None
        console = stack.enter_context(
            server.Console(partial(connect, args), credentials, user, args.read_only, anonymous)
        )
        try:
            console.check()  # a wrong password ends the command
        except access.NoQuorumError as error:
            report(f"Warning: {error}")
        except UnavailableError as error:
            report(f"Warning: {error}", hint_for(error))
        url = console.url(listener)
        with suppress(KeyboardInterrupt):
            write_line(f"The console is at {url}")
            sys.stdout.flush()
            if not args.no_browser:
                stack.enter_context(open_browser.open_through_file(url))
            console.serve(listener)


def _without_login(args: Args) -> Args:
    anonymous = copy(args)
    anonymous.user = anonymous.password = ""  # an empty flag overrides a variable or a context
    return anonymous
