"""Reads the lines of a node's log by their fields."""

import json
from typing import Any

from tests.support.servers.node import Node
from tests.support.waiting import wait_until

SLOW = "request stats"
REFUSED = "refused a request"


class Log:
    """A node's log, which goes to a file too. Create it before the node starts."""

    def __init__(self, node: Node) -> None:
        self.path = node.data_dir.with_suffix(".log")
        node.argv.append(f"--log-outputs=stderr,{self.path}")

    def lines(self, message: str, **fields: object) -> list[dict[str, Any]]:
        wanted = {"msg": message} | {
            name.replace("_", "-"): value for name, value in fields.items()
        }
        found = map(json.loads, self.path.read_text().split("\n")[:-1])
        return [line for line in found if wanted.items() <= line.items()]

    def wait(self, message: str, **fields: object) -> dict[str, Any]:
        """Returns the line with these fields. Only a request that was resent may have several."""
        wait_until(lambda: bool(self.lines(message, **fields)), f"{message} {fields}")
        line, *others = self.lines(message, **fields)
        assert message == SLOW or not others
        return line
