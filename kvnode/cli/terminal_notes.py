"""What etcdctl's commands tell a person, but never a script.

Invariants:
  1. Unless a terminal shows the simple format, nothing here prints, or makes a request.
  2. A note goes to standard error, and changes the exit status only if Ctrl-C interrupts it.
"""

import os
import sys
from contextlib import suppress

from kvnode.base.errors import KvnodeError, command_line_text
from kvnode.cli.fault import EXIT_INTERRUPTED, Fault
from kvnode.cli.flags import Args
from kvnode.cli.global_flags import setting
from kvnode.cli.output.stdio import is_terminal, report
from kvnode.client.client import Client
from kvnode.client.messages import as_folder, prefix_range
from kvnode.client.results import DeleteResult


def _is_for_a_person(args: Args) -> bool:
    # A script that runs `docker exec -t` has a terminal too, and may parse the JSON.
    return is_terminal() and setting(args, "write_out", "simple") == "simple"


def note_if_folder(args: Args, client: Client, name: str, key: bytes, range_end: bytes) -> None:
    """Explains why the command `name` finds nothing, if its one key is a folder, or FOLDER/*."""
    if range_end or not _is_for_a_person(args):
        return
    from kvnode.base.text.key_names import name_of
    from kvnode.cli.pipeline.undo_hint import command_line

    folder = key.removesuffix(b"*") if key.endswith(b"/*") else as_folder(key)
    with suppress(KvnodeError):
        if client.range(*prefix_range(folder), count_only=True, serializable=True).count:
            report(
                f"Note: {name_of(folder)} is a folder",
                f"`{command_line(args, 'ls', key=name_of(folder))}` lists it; for all its keys, "
                f"use `{command_line(args, name, '--prefix', key=os.fsdecode(folder))}`",
            )


def note_undo(args: Args, client: Client, key: bytes, range_end: bytes, done: DeleteResult) -> None:
    """Prints the command that brings back the keys that `del` has deleted."""
    if not _is_for_a_person(args):
        return
    from kvnode.cli.pipeline.undo_hint import undo_command

    sys.stdout.flush()
    try:
        from kvnode.pipeline.planning.delete_undo import undo_of_delete  # it needs an extra

        prefix, digest, atomic = undo_of_delete(client, key, range_end, done)
    except (KvnodeError, KeyboardInterrupt) as error:
        report(
            f"Note: deleted in revision {done.revision}, but the undo could not be prepared: "
            f"{command_line_text(error) or 'interrupted'}",
            f"root can try `kvnode revert {done.revision} --dry-run` on this cluster",
        )
        if isinstance(error, KeyboardInterrupt):
            raise Fault("interrupted", EXIT_INTERRUPTED) from None
    else:
        report(f"To undo: {undo_command(args, [done.revision], prefix, digest, atomic=atomic)}")
