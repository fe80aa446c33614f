"""Starts everything, injects one fault after the other, and collects the final states.

The member n0 is frozen but never killed, and no tool is restarted, so that a leak has time to show.
A seed fixes the random choices and the number of gateways. The timing, and so the leaders, differ
between runs.
"""

import os
import random
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path

from kvnode.backup.files.archive import Archive
from kvnode.backup.files.storage import open_storage
from kvnode.backup.restore.lineages import list_recovery_windows
from kvnode.client.client import Client
from tests.cluster.nemesis import suspended
from tests.soak.evidence import Evidence, Log
from tests.soak.kubernetes import PREFIXES, Api, Controller, Informer
from tests.soak.members import ALL_ROLES, Members
from tests.soak.resource_usage import Sampler
from tests.soak.users import (
    Defragmenter,
    Journal,
    Pipeline,
    Rendered,
    SnapshotReader,
    User,
    Writer,
    rendering,
    state_line,
)
from tests.support.files.archives import ArchiverProcess, live, restored
from tests.support.servers.process import Server

FAULTS = (
    "kill a member",
    "kill a process",
    "freeze a member",
    "freeze a process",
    "isolate a member",
)
FAULT_SECONDS = 0.5, 3, 3, 8, 15, 25
"""Around the timeouts of elections, clients and requests, and long enough for a late write."""
WAIT_SECONDS_MAX = 180
OLD_RESTORES = 3
SHORT_HOURS = {"KVNODE_TEST_ARCHIVE_HOUR_MS": "300000"}
"""The archiver reaches its full size at its first whole merge, so that is part of warming up."""


def wait_all(conditions: Mapping[str, Callable[[], object]]) -> str:
    """Waits until each condition has held. Returns the name of the last."""
    until, left = time.monotonic() + WAIT_SECONDS_MAX, [*conditions]
    while True:
        last, left = left[0], [name for name in left if not conditions[name]()]
        if not left:
            return last
        assert time.monotonic() < until, f"still waiting after {WAIT_SECONDS_MAX} s for {left}"
        time.sleep(0.25)


class Soak:
    """One run. `stack` ends its threads and processes."""

    def __init__(self, evidence: Evidence, stack: ExitStack, seed: int) -> None:
        self.evidence, self.stack, self.rng = evidence, stack, random.Random(seed)
        self.tools: list[Server] = []
        self.temporary, self.archive = evidence.folder / "tmp", evidence.folder / "archive"
        self.temporary.mkdir()
        gateways = 1 + seed % 4
        print(f"gateways of each member: {gateways}", flush=True)
        self.members = members = Members(evidence, stack, f"--gateways={gateways}")
        self.root = stack.enter_context(
            Client(members.urls["native"], 60, **members.login("native", "root"))
        )
        self.journal = Journal(evidence, self.root)
        self.pipeline = Pipeline(evidence, members)
        self.start(self.journal, self.pipeline)

        self.api = Api(evidence, members)
        self.start_tool("kube-apiserver", self.api)
        controller = Controller(evidence, self.api, seed)
        stack.callback(controller.http.close)
        wait_all(
            {
                "the namespace": controller.has_namespace,
                "the first import": lambda: self.pipeline.published,
            }
        )
        self.rendered = Rendered(evidence, members, members.urls["native"])
        self.start_tool("kvnode render", self.rendered.process)
        self.archiver = ArchiverProcess(
            self.archive,
            ",".join(members.urls["grpc"]),
            "--every=40s",
            *members.login_flags("grpc", "root"),
        )
        self.archiver.env |= SHORT_HOURS
        self.start_tool("kvnode backup", self.archiver)

        writers = [
            Writer(evidence, members, protocol, number, seed, gives_up=number >= 4)
            for number, protocol in enumerate(5 * ("grpc", "native"))
        ]
        for writer in writers:
            stack.callback(writer.caller.close)
        self.writers = [*writers, controller, self.pipeline]
        self.informers = [Informer(evidence, self.api, resource) for resource in PREFIXES]
        self.defragmenter = Defragmenter(evidence, members, seed)
        self.snapshot_reader = SnapshotReader(evidence, members)
        self.sampler = Sampler(
            evidence,
            self.pids,
            [
                *(node.data_dir for node in members.nodes),
                self.rendered.file.parent,
                self.temporary,
                self.archive,
            ],
        )
        self.start(*self.informers, *writers, controller, self.rendered)
        self.start(self.defragmenter, self.snapshot_reader, self.sampler)

    def start(self, *users: User) -> None:
        for user in users:
            user.start()
            self.stack.callback(user.ending.set)

    def start_tool(self, name: str, tool: Server) -> None:
        tool.name, tool.tail = name, Log(self.evidence, name.removeprefix("kvnode "))
        tool.env["TMPDIR"] = str(self.temporary)
        self.stack.callback(tool.kill)
        tool.start(WAIT_SECONDS_MAX)
        self.tools.append(tool)

    def pids(self) -> dict[str, int]:
        """Returns the running processes by name."""
        return self.members.pids() | {tool.name: tool.pid for tool in self.tools if tool.running()}

    def faults(self) -> Iterator[tuple[str, bool]]:
        """Yields each kind of fault, with whether it hits the leader, in shuffled rounds."""
        deck = [
            ("kill two members", False),
            *((kind, at_leader) for kind in FAULTS for at_leader in (False, True)),
        ]
        while True:
            yield from self.rng.sample(deck, len(deck))

    def inject(self, kind: str, at_leader: bool) -> None:
        """Causes one fault, ends it, and waits until everything works again."""
        leader, (spared, *mortal) = self.members.leader(), self.members.nodes
        if at_leader and leader is spared and kind.startswith("kill"):
            leader = self.members.move_leader(leader, self.rng.choice(mortal))
            at_leader = leader is not spared
        nodes = mortal if kind.startswith("kill") else self.members.nodes
        choice = self.rng.choice([node for node in nodes if node is not leader])
        victims = mortal if kind == "kill two members" else [leader if at_leader else choice]
        role = self.rng.choice(ALL_ROLES) if kind.endswith("process") else ""
        seconds = 0 if kind == "kill a process" else self.rng.choice(FAULT_SECONDS)
        names = " and ".join(node.name + " (leader)" * (node is leader) for node in victims)
        self.evidence.say(f"{kind}: {names} {role}".strip() + f" for {seconds} s" * bool(seconds))
        if kind.startswith("freeze"):
            with suspended(victims[0], role):
                time.sleep(seconds)
        elif kind.startswith("isolate"):
            with self.members.isolated(victims[0]):
                time.sleep(seconds)
        elif role:
            victims[0].kill_process(role)
        else:
            for node in victims:
                node.kill()
            time.sleep(seconds)
            self.members.start(victims)
        self.evidence.add(
            "faults", {"kind": kind, "leader": leader in victims, "seconds": self.wait_progress()}
        )

    def wait_progress(self) -> float:
        """Waits until every user has got something new done. Returns how long that took."""
        start = time.monotonic()
        counts = {
            user: user.successes
            for user in (*self.writers, self.journal, *self.informers, self.rendered)
        }
        last = wait_all(
            {
                **{user.name: lambda user=user: user.successes > counts[user] for user in counts},
                "the archive": lambda: self.archiver.lag() < time.monotonic() - start,
            }
        )
        seconds = time.monotonic() - start
        self.evidence.say(f"    all work after {seconds:.1f} s; the last was {last}")
        return seconds

    def revive(self) -> None:
        """Reports the members and tools that have exited, and starts them again."""
        for server in (*self.members.nodes, *self.tools):
            if not server.running():
                self.evidence.violation(f"{server.name} has exited: {[*server.tail][-3:]}")
                server.kill()
                server.begin()

    def finish(self) -> None:
        """Stops the writers, lets all readers catch up, and records the members' keys."""

        def is_compacted() -> bool:
            return self.root.hash_kv().compact_revision > 0

        def has_seen_all(informer: Informer) -> bool:
            return all(
                revision <= informer.revision
                for key, revision in self.journal.changed.copy().items()
                if key.startswith(informer.prefix)
            )

        wait_all(
            {
                "a compaction": is_compacted,
                "a defragmentation": lambda: self.defragmenter.successes,
                "the snapshots": lambda: self.snapshot_reader.successes,
            }
        )
        for user in (self.sampler, self.defragmenter, self.snapshot_reader, *self.writers):
            user.finish()
        wait_all(
            {
                "the events to expire": lambda: (
                    not self.root.range(PREFIXES["events"], prefix=True, count_only=True).count
                )
            }
        )
        self.wait_journal()
        wait_all(
            {
                informer.name: lambda informer=informer: has_seen_all(informer)
                for informer in self.informers
            }
        )
        self.revive()
        self.api.kill()
        revision = self.wait_journal()
        for node, client in self.members.direct.items():
            self.evidence.add("states", state_line(node.name, revision, live(client, revision)))
        generation = int(self.root.get("/app/generation").value)
        wait_all({"the last rendering": lambda: self.rendered.text == rendering(generation)})
        self.restore(revision)

    def wait_journal(self) -> int:
        """Waits until the journal has the store's present revision, and returns that."""
        revision = self.root.range("any").revision
        wait_all({"the journal": lambda: self.journal.revision >= revision})
        return revision

    def restore(self, last: int) -> None:
        """Records what the backup archive restores at revision `last`, and at some before it."""
        archive = Archive(open_storage(str(self.archive)))
        wait_all({"the archive": lambda: list_recovery_windows(archive)[-1].last >= last})
        periods = list_recovery_windows(archive)
        for revision in (last, *self.rng.sample(range(periods[-1].first, last), OLD_RESTORES)):
            self.evidence.add(
                "states", state_line("archive", revision, restored(archive, revision=revision))
            )
        assert len(periods) == 1, f"the archive has gaps: {periods}"

    def stop(self) -> None:
        """Compares the members' hashes, stops everything, and verifies the data directories."""
        for user in (self.journal, self.rendered):
            user.finish()
        for tool in self.tools:
            tool.stop()
        self.members.settle()
        self.members.stop()
        self.members.fsck()


def run(folder: Path, seconds: float, seed: int) -> Evidence:
    """Runs a soak with faults for `seconds`, and leaves its evidence in the empty `folder`."""
    evidence = Evidence(folder)
    with ExitStack() as stack:
        soak = Soak(evidence, stack, seed)
        soak.wait_progress()
        until, faults = time.monotonic() + seconds, soak.faults()
        while time.monotonic() < until:
            with evidence.guard("a fault"):
                soak.inject(*next(faults))
            time.sleep(soak.rng.uniform(1, 8))
            soak.revive()
        with evidence.guard("the end"):
            soak.finish()
        with evidence.guard("the stop"):
            soak.stop()
    evidence.say(f"done, after {sum(os.times()[:4]):.0f} s of CPU time")
    return evidence
