"""The load by client. The rows and their order are those of `kvnode top`."""

from dataclasses import asdict
from typing import Literal

from kvnode.base.codes import Code
from kvnode.base.errors import CallerError, RequestError
from kvnode.client.client import Client
from kvnode.client.load import (
    CONSOLE_NAME,
    MODEST,
    ClientLoad,
    ClusterLoad,
    KeyLoad,
    fetch_load,
    grouped,
    lease_notes,
    ranked,
)
from kvnode.console.access import Json

ROWS_MAX = 100
Grouping = Literal["client", "user", "address", "prefix", "key"]


class ClientRoutes:
    def __init__(self, client: Client) -> None:
        self._client = client

    def clients(self, by: Grouping = "client", sort: str = "load", depth: int = 2) -> Json:
        """Returns the first rows, the rate limits, and which members have answered.

        sort: "load", or a column of the rows.
        depth: the number of folders in a prefix.
        """
        columns = ("reads", "writes", "bytes") if by in ("prefix", "key") else MODEST
        if sort != "load" and sort not in columns:
            raise CallerError(f"this table has no column {sort}")
        try:
            load = fetch_load(self._client, depth=depth)
        except RequestError as error:
            if error.code != Code.UNKNOWN_KIND:
                raise
            return {"supported": False}
        rows = _rows(load, by, sort)
        return {
            "supported": True,
            "rows": [asdict(row) | {"bytes": row.bytes} for row in rows[:ROWS_MAX]],
            "console_name": CONSOLE_NAME,
            "unlisted": len(rows[ROWS_MAX:]),
            "notes": lease_notes(load.clients),
            "limits": load.limits,
            "members": load.members,
        }


def _rows(load: ClusterLoad, by: Grouping, sort: str) -> list[ClientLoad] | list[KeyLoad]:
    if by in ("prefix", "key"):
        return ranked(load.prefixes if by == "prefix" else load.keys, sort)
    return ranked(load.clients if by == "client" else grouped(load.clients, by), sort)
