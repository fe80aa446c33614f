"""The interface from the HTTP pages to their gateway.

`ports/http_site` implements `Site`.
"""

from __future__ import annotations

from typing import Protocol

from kvnode.config.node_config import Config
from kvnode.server.gateway.admission.memory_accounts import MemoryAccounts
from kvnode.server.gateway.context.node import Done, MemberStatus
from kvnode.server.gateway.handlers.local_calls import LocalServices


class Site(LocalServices, Protocol):
    """A gateway process, as the HTTP pages see it."""

    config: Config
    accounts: MemoryAccounts
    command: list[str]
    """The node's command line."""
    member_id: int
    cluster_id: int

    def auth_enabled(self) -> bool: ...

    def status(self, is_brief: bool = False) -> MemberStatus:
        """A brief one lacks the warnings, and has only the alarms of what the database stores."""

    def downgrade(self) -> str:
        """Return the version that the cluster is downgraded to, or ""."""

    def why_not_ready(self) -> str:
        """Return why this member has not finished its start, or "" once it has."""

    def read(self, body: bytes, done: Done) -> None:
        """Execute an internal RangeRequest, which no metric counts."""

    async def metrics(self) -> bytes:
        """Return the body of /metrics."""

    def count_probe(self, kind: str, name: str, good: bool) -> None:
        """Count a health check. `name` is empty for /health."""
