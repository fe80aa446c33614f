"""After a run, no tool may report corruption in the data that the random requests have left."""

import subprocess

from tests.faults.salvage.sample import Contents
from tests.support.clients.commands import KVNODE
from tests.support.servers.node import Node


def check_data(node: Node) -> None:
    """Verifies a stopped node, and checks that a snapshot and a salvage have the same contents."""
    node.fsck()
    file = node.data_dir.with_suffix(".db")
    contents = []
    for flags in (), ("--salvage",):
        # A salvage forks, which is not safe beside the threads of a gRPC client.
        argv = [*KVNODE, "snapshot", "save", file, "--data-dir", node.data_dir, *flags]
        done = subprocess.run(argv, capture_output=True, text=True)
        assert (done.returncode, done.stderr) == (0, "")
        contents.append(Contents.of(file))
        file.unlink()
    saved, salvaged = contents
    assert saved == salvaged
