"""Named points at which a test can kill a process or make it drop a message.

The server calls `hit("name")` wherever it must survive a failure. Outside tests this costs one
lookup in an empty dictionary. The simulator installs actions with `put`. Fault tests use variables,
which child processes inherit:

    KVNODE_FAILPOINT      ROLE:NAME:N[:drop], several separated by commas
    KVNODE_FAILPOINT_DIR  directory for the files of points that have fired

ROLE is gateway, consensus, applier, copier or supervisor, or migrator or finisher in a live
migration. Without `drop`, the process sends itself SIGKILL on the N-th pass. The file ROLE:NAME:N
keeps a restarted process from doing so again. With `drop`, `hit` returns True on every N-th pass,
and the caller drops its message.
"""

import os
import re
import signal
from collections.abc import Callable, Iterator
from functools import partial
from itertools import count

VARIABLE = "KVNODE_FAILPOINT"
FOLDER_VARIABLE = "KVNODE_FAILPOINT_DIR"

armed: dict[str, Callable[[], bool]] = {}
"""The action of each armed point. Compiled code checks this before it calls `hit`."""


def _fire(passes: Iterator[int], every: int, fired_file: str) -> bool:
    """Counts a pass. When the point is due, dies if there is a `fired_file`, or returns True."""
    due = next(passes) % every == 0
    if due and fired_file:
        os.close(os.open(fired_file, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600))
        os.kill(os.getpid(), signal.SIGKILL)
    return due and not fired_file


def arm(role: str) -> None:
    """Arms the points of this process. Errors: ValueError for a malformed point."""
    armed.clear()
    for text in filter(None, os.environ.get(VARIABLE, "").split(",")):
        point = re.fullmatch(r"(?P<role>[^:]*):(?P<name>[^:]*):(?P<n>\d+)(?P<drop>:drop)?", text)
        if not point:
            raise ValueError(f'{VARIABLE} has "{text}", not ROLE:NAME:N or ROLE:NAME:N:drop')
        if point["role"] == role:
            fired_file = "" if point["drop"] else os.path.join(os.environ[FOLDER_VARIABLE], text)
            if not os.path.exists(fired_file):
                armed[point["name"]] = partial(_fire, count(1), int(point["n"]), fired_file)


def put(name: str, action: Callable[[], bool] | None) -> None:
    """Sets the action to call whenever the process passes `name`. None disarms the point."""
    armed.pop(name, None)
    if action is not None:
        armed[name] = action


def hit(name: str) -> bool:
    """Passes the point `name`. Returns True if the message must be dropped. May not return."""
    return name in armed and armed[name]()
