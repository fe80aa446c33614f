"""Compares each command with etcdctl, etcdutl or a minimal script.

kvnode's commands use kvnode, and their peers use etcd.
"""

import re
import sys
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from bench.harness.servers import TIMEOUT_SECONDS
from bench.wide.commands import script
from bench.wide.commands.process import Output, run
from bench.wide.comparison import TOOL_GOAL, Comparison, Cost, WrongAnswerError
from bench.wide.dataset import TREE, Dataset
from bench.wide.store import PASSWORD, USER, Store, cpu_seconds
from kvnode import Client
from tests.support.servers import etcd
from tests.support.servers.node import CLI, Node

LARGE, SHORT = "Command", "Short command"
KVNODE = Path(sys.executable).with_name("kvnode")
PREFIX = TREE.decode()
LIST = f"get --prefix {PREFIX}"
TEMPLATE = """\
{% for name in folders("") %}{% for key, value in keys(name).items() %}
{{ key }} = {{ value }}{% endfor %}{% endfor %}
"""


class Command(NamedTuple):
    """`line` has kvnode's arguments. `peer` starts with its program, and by default is etcdctl's.

    Both may name the store's `{leader}`, a new `{revision}`, and the path of a `{snapshot}`.
    """

    line: str
    output: Output = Output()
    peer: str = ""
    peer_output: Output | None = None
    stdin: bytes = b""


def large_commands(data: Dataset) -> Iterator[Command]:
    each_key = Output(b"setting", data.tree_keys)
    each_record = Output(b'"mod_revision"', data.tree_keys)
    yield Command(LIST, each_key)
    yield Command(f"{LIST} --keys-only", each_key)
    yield Command(f"{LIST} --hex", Output(b"\\x2f\\x74\\x72", data.tree_keys))
    yield Command(f"{LIST} -w json", each_record)
    yield Command(f"{LIST} -w fields", each_key)
    yield Command(f"{LIST} -w protobuf", each_key)
    yield Command(f"watch --prefix {PREFIX} --rev 1", each_key._replace(is_endless=True))
    yield Command(f"ls {PREFIX}", Output(b"service", data.folders), f"etcdctl {LIST} --keys-only")
    for line, output in (
        (f"du {PREFIX}", Output(f"{data.tree_keys:,}".encode())),
        (f"blame {PREFIX}", each_key),
        (f"export {PREFIX}", each_key),
    ):
        yield Command(line, output, f"etcdctl {LIST} -w json", each_record)
    for name, text in (("json", b"setting"), ("yaml", b"setting"), ("env", b"SETTING")):
        output = Output(text, data.tree_keys)
        yield Command(f"export {PREFIX} --format {name}", output, f"script {name} {PREFIX}")
    yield Command(
        f"render loop.j2 - --prefix {PREFIX}", each_key, f"script render {PREFIX} loop.j2"
    )
    yield Command("snapshot save new.db", Output(b"new.db"))
    yield Command("snapshot status {snapshot}", Output(b","), "etcdutl snapshot status {snapshot}")


def short_commands() -> Iterator[Command]:
    """Their cost is the start of the program."""
    yield Command("put /short /value", Output(b"OK"))
    yield Command(f"{LIST} --limit 1", Output(b"setting"))
    yield Command("del /absent", Output(b"0"))
    yield Command("txn", Output(b"SUCCESS"), stdin=b"\nput /short value\n\n\n")
    yield Command("lease grant 60", Output(b"granted"))
    yield Command("lock /lock /bin/echo /locked", Output(b"locked"))
    yield Command("elect /election{revision} /winner", Output(b"winner", is_endless=True))
    yield Command("member list", Output(b"started"))
    yield Command("endpoint status", Output(b"127.0.0.1"))
    yield Command("alarm list")
    yield Command("auth status", Output(b"Authentication Status"))
    yield Command("user list", Output(b"root"))
    yield Command("role list", Output(b"root"))
    yield Command("move-leader {leader:x}", Output(b"Leadership"))
    yield Command("downgrade validate 3.6", Output(b"success"))
    yield Command("compaction {revision}", Output(b"compacted"))
    yield Command("defrag", Output(b"Finished"))
    yield Command("version", Output(b"version"))


def comparisons(data: Dataset, is_secure: bool) -> Iterator[Comparison]:
    """With `is_secure`, it leaves out the scripts, which have no login, and the restore."""

    def row(kind: str, goal: float | None, command: Command) -> Comparison:
        peer = command.peer or f"etcdctl {command.line}"
        return Comparison(
            kind,
            re.sub(r"( --prefix)? [/{]\S*| \S+\.(db|j2 -)", "", command.line),
            data.tree,
            partial(_measure, peer, command.peer_output or command.output, command.stdin),
            partial(_measure, f"kvnode {command.line}", command.output, command.stdin),
            goal,
        )

    for command in large_commands(data):
        if not (is_secure and command.peer.startswith("script")):
            yield row(LARGE, TOOL_GOAL, command)
    if not is_secure:
        restore = partial(_restore, data.tree_keys)
        yield Comparison(
            LARGE, "snapshot restore, to the first read", data.tree, restore, restore, TOOL_GOAL
        )
    yield from map(partial(row, SHORT, None), short_commands())


def _measure(line: str, output: Output, stdin: bytes, store: Store) -> Cost:
    store.set_auth(store.is_secure)
    with store.client() as client:
        revision = client.put("/revision", "").revision
        leader = client.status().leader
    snapshot = _snapshot(store) if "{snapshot}" in line else None
    program, *words = line.format(revision=revision, leader=leader, snapshot=snapshot).split()
    with TemporaryDirectory(dir=store.cluster.folder) as folder:
        Path(folder, "loop.j2").write_text(TEMPLATE)
        return run(_argv(program, words, store), Path(folder), output, stdin)


def _argv(program: str, words: list[str], store: Store) -> list[str | Path]:
    if program == "script":
        return [sys.executable, script.__file__, store.urls[0], *words]
    flags = [f"--endpoints={store.urls[0]}", f"--command-timeout={TIMEOUT_SECONDS:g}s"]
    if store.is_secure:
        flags += [f"--{field}={getattr(store.tls, field)}" for field in ("cacert", "cert", "key")]
        flags.append(f"--user={USER}:{PASSWORD}")
    path = KVNODE if program == "kvnode" else etcd.require(program)
    return [path, *(() if program == "etcdutl" else flags), *words]


def _snapshot(store: Store) -> Path:
    path = store.cluster.folder / "saved.db"
    if not path.exists():
        run(_argv("etcdctl", ["snapshot", "save", str(path)], store), path.parent, Output())
    return path


def _restore(keys: int, store: Store) -> Cost:
    """Includes the start of the server, because etcd builds its index only then."""
    snapshot = _snapshot(store)
    with TemporaryDirectory(dir=store.cluster.folder) as folder:
        data_dir = Path(folder, "data")
        server = etcd.Etcd(data_dir) if store.is_etcd else Node(data_dir)
        if not store.is_etcd:
            server.argv[: len(CLI)] = [str(KVNODE)]  # the tests' launcher starts more slowly
        program = etcd.require("etcdutl") if store.is_etcd else KVNODE
        started = time.perf_counter()
        argv = [str(program), "snapshot", "restore", str(snapshot), f"--data-dir={data_dir}"]
        cost = run(argv, Path(folder), Output())
        with server, Client(server.address, TIMEOUT_SECONDS) as client:
            count = client.range(TREE, prefix=True, count_only=True).count
            cost = Cost(
                time.perf_counter() - started, cost.cpu_seconds + cpu_seconds(server.pids())
            )
    if count != keys:
        raise WrongAnswerError(f"the restored store has {count:,} of {keys:,} keys")
    return cost
