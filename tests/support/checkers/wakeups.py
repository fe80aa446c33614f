"""Checks that a gateway never sleeps while it has work that could run.

A timer or another client's request usually hides a lost wake-up, so no test of the responses would
notice it. The rule is checked instead: between two callbacks of the event loop, a gateway with
runnable work has a turn scheduled.
"""

from collections.abc import Callable
from functools import partial

from kvnode.server.gateway.context.turns import QUIET_SECONDS
from kvnode.server.gateway.gateway import Gateway, GatewayProcess
from kvnode.server.gateway.writes.open_proposals import OWN_OPEN_MAX


def unscheduled_work(gateway: Gateway) -> list[str]:
    """Names the work that waits for nothing but a turn, unless one is scheduled."""
    if gateway.turns.due is not None:
        return []
    paths, reads = gateway.paths, gateway.paths.reads.queue
    waits_for_results = paths.proposals.open and paths.proposer.own_open_count > OWN_OPEN_MAX
    must_hold_writes = waits_for_results or paths.proposals.is_paused
    work = {
        "HTTP/2 input or output": paths.http2.needs_flush,
        "responses to its own requests": paths.own.responses.wants_turn,
        "writes": paths.proposer.queued_bytes and not must_hold_writes,
    }
    if gateway.view.reader is not None:
        work |= {
            "serializable reads": reads.reads_serializable,
            "linearizable reads": reads.reads_queued and not reads.reads_waiting,
            "lease requests": paths.leases.calls.awake,
            "hashes": paths.hashes.wants_turn,
            "watches": gateway.watches.wants_turn,
        }
    if gateway.ports is not None:
        native = gateway.ports.native
        may_read = native.serving and not paths.proposals.is_full()
        work |= {
            "native input": native.messages.wants_turn and may_read,
            "native requests": native.admin.wants_turn or native.conns.wants_turn,
            "native responses": native.conns.needs_flush,
        }
    return [name for name, is_runnable in work.items() if is_runnable]


def check_gateways(report: Callable[[str], None]) -> None:
    """Makes the gateways that this process forks check the rule after each turn, and regularly."""
    run = GatewayProcess.run

    def check(process: GatewayProcess) -> None:
        shutdown = process.shutdown
        state = " (it is draining)" if shutdown.draining else ""
        state += " (it is exiting after an error)" if shutdown.exit_status else ""
        for name in unscheduled_work(process.gateway):
            report(f"a gateway sleeps although it has {name}{state}")

    def checked(turn: Callable[[GatewayProcess], None]) -> Callable[[GatewayProcess], None]:
        def checked_turn(process: GatewayProcess) -> None:
            turn(process)
            # The turn's caller may still schedule another.
            process.gateway.turns.loop.call_soon(check, process)

        return checked_turn

    def run_with_checks(process: GatewayProcess) -> None:
        run(process)
        # This finds work that a callback has queued outside a turn.
        process.gateway.turns.every(QUIET_SECONDS, partial(check, process))

    GatewayProcess.run = run_with_checks  # type: ignore[method-assign,assignment]
    for name in "_turn", "_pump":
        setattr(GatewayProcess, name, checked(getattr(GatewayProcess, name)))
