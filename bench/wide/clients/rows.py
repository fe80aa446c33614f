"""Compares the Python, Go and JavaScript clients with the fastest client of etcd in each language.

Each language has a program `loop`, which takes these arguments:

    LIBRARY URL OPERATION KEY EXPECTED TASKS SECONDS

OPERATION is `get`, `put` or `list`. Its tasks repeat that for SECONDS, after a warm-up. A list must
return EXPECTED keys. The program prints the number of operations, their seconds and its CPU
seconds.
"""

import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from functools import cache, partial
from pathlib import Path

from bench.harness.servers import TIMEOUT_SECONDS
from bench.wide.comparison import TOOL_GOAL, Comparison, Cost
from bench.wide.dataset import FOLDER_KEYS, TREE, Dataset
from bench.wide.store import Store
from kvnode.loadgen.results import describe_clients
from tests.ecosystem import programs
from tests.support.servers.etcd import PEERS

HERE = Path(__file__).parent
BUILT = programs.BUILT / "wide"
FOLDER = f"{TREE.decode()}service000000/"
Program = Callable[[bool], list[str | Path]]
"""Returns the command of the peer's program if it gets True, and of kvnode's otherwise."""


@cache
def _python(is_peer: bool) -> list[str | Path]:
    interpreter = programs.python("etcd_client") if is_peer else sys.executable
    return [interpreter, HERE / "loop.py", "etcd_client" if is_peer else "kvnode"]


@cache
def _go(is_peer: bool) -> list[str | Path]:
    """Builds `loop.go` in the module that pins the library."""
    name, module = ("clientv3", PEERS) if is_peer else ("native", programs.BINDINGS / "go")
    go = programs.tool("go", "/usr/local/go/bin")
    sources = [str(HERE / "loop.go"), str(HERE / f"{name}.go")]
    programs.build([go, "build", "-o", str(BUILT / name), *sources], module)
    return [BUILT / name, name]


@cache
def _javascript(is_peer: bool) -> list[str | Path]:
    if is_peer:
        library = programs.node() / "node_modules/etcd3/lib/index.js"
    else:
        shutil.rmtree(BUILT / "javascript", ignore_errors=True)
        library = programs.javascript_binding(BUILT / "javascript") / "src/client.js"
    return [programs.tool("node"), HERE / "loop.mjs", library]


def comparisons(data: Dataset, seconds: float) -> Iterator[Comparison]:
    def measure(program: Program, is_native: bool, job: tuple[object, ...], store: Store) -> Cost:
        url = store.nodes[0].endpoint if is_native and not store.is_etcd else store.urls[0]
        argv = [*program(store.is_etcd), url, *map(str, job), str(seconds)]
        printed = subprocess.check_output(argv, timeout=TIMEOUT_SECONDS + seconds)
        count, took, cpu_seconds = map(float, printed.split())
        return Cost(took / count, cpu_seconds / count)

    jobs = {"long list": ("list", TREE.decode(), data.tree_keys, 1)}
    jobs["short list"] = "list", FOLDER, FOLDER_KEYS, 1
    for tasks in (1, 32):
        jobs[f"get, {describe_clients(tasks)}"] = "get", f"{FOLDER}setting0", 1, tasks
        jobs[f"put, {describe_clients(tasks)}"] = "put", "/written", 1, tasks
    for library, program, is_native in (
        ("Python over gRPC", _python, False),
        ("Python", _python, True),
        ("Go", _go, True),
        ("JavaScript", _javascript, True),
    ):
        for name, job in jobs.items():
            side = partial(measure, program, is_native, job)
            yield Comparison("Client", f"{library}, {name}", data.tree, side, side, TOOL_GOAL)
