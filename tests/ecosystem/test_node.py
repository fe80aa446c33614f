"""Node's etcd3; see node/suite.mjs. (Its own tests are not in its package.)"""

from pathlib import Path

from tests.ecosystem import programs
from tests.ecosystem.suite import need, run
from tests.ecosystem.targets import Target


def test_etcd3(server: Target) -> None:
    folder = Path(str(need(programs.node)))
    script = programs.HERE / "node" / "suite.mjs"
    argv = ["node", script, server.endpoints]
    run("node etcd3 1.1.2", server.name, argv, cases_min=21, cwd=folder)
