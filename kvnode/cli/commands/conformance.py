"""`kvnode conformance`, which tests a binding of the native protocol."""

import shutil

from kvnode.cli.fault import EXIT_ARGS, EXIT_ERROR, Fault
from kvnode.cli.flags import Args, Flag, command, seconds, switch
from kvnode.cli.help import columns
from kvnode.cli.output.stdio import write_line


@command(
    "-- COMMAND [ARGUMENTS]",
    Flag(
        "case", "Run only these cases or groups, separated by commas", metavar="NAMES", repeats=True
    ),
    switch("list", "List the cases instead of running them"),
    seconds("timeout", "How long to wait for each step of the binding", default=30.0),
    switch("trace", "Print every frame and every line of the adapter"),
)
def conformance(args: Args) -> int:
    """Tests a binding of the native protocol against a temporary cluster.

    # Run all cases against your library's adapter
    kvnode conformance -- node adapter.js

    # See the names of the cases
    kvnode conformance --list

    # Debug one case
    kvnode conformance --case resending/lost-response --trace -- ./adapter

    COMMAND starts the binding's adapter, which docs/reference/adapter.md describes. A proxy
    between the binding and the cluster drops, delays and changes messages, and cuts connections.
    The exit status is 0 if no case fails.
    """
    from kvnode.conformance import cases, runner

    chosen = cases.select(args.case.split(",")) if args.case else cases.ALL
    if args.list:
        write_line(columns({name: case.__doc__ or "" for name, case in chosen.items()}))
        return 0
    if not args.positional or args.dash != 0:
        raise Fault(
            "the adapter's command must follow --",
            EXIT_ARGS,
            "for example: kvnode conformance -- node adapter.js",
        )
    if not shutil.which(args.positional[0]):
        raise Fault(
            f'can\'t run "{args.positional[0]}": there is no such program',
            EXIT_ARGS,
            "give the program and its arguments as separate words",
        )
    return 0 if runner.run(chosen, args.positional, args.timeout, args.trace) else EXIT_ERROR
