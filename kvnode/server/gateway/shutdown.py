"""Stops a gateway's loop: gracefully at SIGTERM, or at once after an error."""

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from kvnode._core.shared import connection_errors
from kvnode.server.gateway.context.turns import TurnScheduler
from kvnode.server.process import EXIT_FATAL, EXIT_REMOVED

log = logging.getLogger("gateway")

DRAIN_SECONDS = 1.5
DRAIN_POLL_SECONDS = 0.005


@dataclass
class Shutdown:
    turns: TurnScheduler
    on_drained: Callable[[], None]
    draining: bool = False
    exit_status: int = 0

    def drain(self) -> None:
        """Finish the accepted requests, for at most DRAIN_SECONDS, and then stop the loop."""
        if not self.draining:
            self.draining = True
            self.turns.start_draining()
            self._stop_when_drained(deadline=self.turns.loop.time() + DRAIN_SECONDS)

    def leave_cluster(self) -> None:
        """Drain because the member was removed. The exit status makes the whole node stop."""
        self.exit_status = EXIT_REMOVED
        self.drain()

    def restart(self, reason: str, whole_node: bool) -> None:
        """Drain after this callback, and exit. The supervisor starts a new gateway. With
        `whole_node` it stops instead, and the service manager starts a new node."""
        log.error("the %s must restart, because %s", "node" if whole_node else "gateway", reason)
        self.exit_status = self.exit_status or (EXIT_FATAL if whole_node else 1)
        self.turns.loop.call_soon(self.drain)

    def _stop_when_drained(self, deadline: float) -> None:
        loop = self.turns.loop
        self.turns.now()
        if self.turns.is_busy() and loop.time() < deadline:
            loop.call_later(DRAIN_POLL_SECONDS, self._stop_when_drained, deadline)
        else:
            self.on_drained()
            loop.stop()

    def fail(self) -> None:
        """Exit without draining. The supervisor starts a new gateway."""
        self.exit_status = 1
        self.turns.loop.stop()

    def on_exception(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Close the connection whose callback has failed. After any other error, shared state may
        be broken, so the gateway exits."""
        error = context.get("exception") or RuntimeError(context["message"])
        if "transport" in context:
            connection_errors.report(error)
            if context["transport"] is not None:
                context["transport"].abort()
            return
        log.critical("the gateway is exiting after an unexpected error", exc_info=error)
        self.fail()
