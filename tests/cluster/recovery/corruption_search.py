"""One trial of the search for corruption that spreads: a random fault amid random events.

A trial corrupts one file of one member of three, the *victim*, while it runs or is stopped. Then
come writes, crashes, new members, leader changes, compactions, defragmentations and backups. The
trial acts as a service manager and an operator would: it restarts a member that exits, and replaces
one whose server log asks for that.

It fails if an acknowledged write is lost, if a healthy member or a backup has wrong data, or if the
repairs don't end. The exceptions are the limits in docs/reference/storage-faults.md, which
`Injection` recognises. A seed repeats the choices, but not the timing of the processes.
"""

import random
import shutil
import signal
import subprocess
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import grpc

from kvnode import Client, put, version
from kvnode.base.errors import KvnodeError
from kvnode.client.results import KeyValue
from kvnode.etcd_snapshot.database_file import EtcdDatabaseFile
from tests.support.faults.corruption import database_file, member_id
from tests.support.faults.file_corruption import FAULTS, FREE_LIST, corrupt, live_regions
from tests.support.servers.cluster import Cluster, MemberNode
from tests.support.servers.membership import add, members, remove, voter
from tests.support.servers.node import CLI, Node
from tests.support.waiting import wait_until

REMEDIES = "kvnode member remove", "remove the member and add it again"
WAL, DATABASE = "member/wal/*.wal", "member/state/*/data.mdb"
KEY_COUNT = 3000  # the scrubber needs some seconds for these, so that events can come first
REQUEST_SECONDS = 3.0  # a request that takes longer counts as unanswered, which is no failure
RESTARTS_MAX = 3


class WrongDataError(AssertionError):
    """A member or a backup lacks an acknowledged write, or has one that nobody made."""


def verifies(node: Node) -> bool:
    """Runs `kvnode verify` in another process, which a corrupt page may end."""
    done = subprocess.run([*CLI, "verify", node.data_dir], env=node.env, capture_output=True)
    assert done.returncode in (0, 1) and b"Traceback" not in done.stderr, done
    return done.returncode == 0


def names_a_remedy(node: Node) -> bool:
    return any(remedy in line for line in node.tail for remedy in REMEDIES)


def fill_every_tree(client: Client) -> None:
    client.role_add("guest")
    client.role_grant_permission("guest", "READ", "/public/", prefix=True)
    client.put("leased", "v", lease=client.grant(100_000).id)
    client.put_batch([("hot", str(number)) for number in range(70)])
    client.publish({"l" * 600 + end: "v" for end in "ab"}, message="long keys")


def files_of(node: Node) -> dict[Path, bytes]:
    """Reads the files of a member, which may remove some of them meanwhile."""
    found = {}
    for path in sorted(node.data_dir.glob("**/*")):
        if path.is_symlink():  # another name of the database
            continue
        with suppress(OSError), path.open("rb") as file:
            found[path] = file.read(16 << 20)  # only the reserve is larger
    return found


def keys_of_backup(path: Path) -> dict[bytes, bytes]:
    with closing(EtcdDatabaseFile(path)) as backup:
        backup.check()
        records = [KeyValue.decode(value) for _, value, _ in backup.file.walk(b"key")]
    return {kv.key: kv.value for kv in records if kv.key.startswith(b"k/")}


class ExpectedKeys:
    """The values that each key under k/ may have."""

    def __init__(self) -> None:
        self.acknowledged: dict[bytes, bytes] = {}
        self.ambiguous: dict[bytes, set[bytes]] = defaultdict(set)

    @contextmanager
    def writing(self, values: Mapping[bytes, bytes]) -> Iterator[None]:
        """Records the write in the block. One that fails may still take effect at any time."""
        try:
            yield
        except KvnodeError:
            for key, value in values.items():
                self.ambiguous[key].add(value)
            raise
        self.acknowledged |= values

    def wrong_keys(self, found: Mapping[bytes, bytes]) -> list[bytes]:
        return sorted(
            key
            for key in {*found, *self.acknowledged}
            if found.get(key) not in {self.acknowledged.get(key), *self.ambiguous.get(key, ())}
        )


@dataclass
class Injection:
    """What a trial has corrupted. Each property is a limit of the storage fault model."""

    victim: MemberNode
    path: Path
    fault: str
    region: str
    time: float

    @property
    def victim_may_answer_wrongly(self) -> bool:
        return self.path.match(DATABASE)

    @property
    def may_lose_writes(self) -> bool:
        """The disk has dropped a write after its fsync."""
        return self.path.match(WAL) and self.fault == "stale"

    @property
    def may_go_unnoticed(self) -> bool:
        return self.region == FREE_LIST


class Trial:
    """`files` says what to corrupt: "database", "wal" or "other"."""

    def __init__(self, folder: Path, seed: str, files: str) -> None:
        self.rng = random.Random(seed)
        self.files = files
        self.cluster = Cluster(
            folder,
            3,
            "--wal-segment-bytes=64KiB",
            f"--flush-interval={self.rng.choice(['200ms', '1h', '1h'])}",
            env={"KVNODE_TEST_LOG_KEPT_BYTES": "65536"},  # so a new member needs a snapshot
        )
        self.expected = ExpectedKeys()
        self.injection: Injection | None = None
        self.wrong_seconds = 0.0  # from the injection to the victim's last wrong answer
        self.restarts = 0

    def run(self) -> str:
        """Returns one line about the outcome. Errors: AssertionError."""
        try:
            injection = self.injection = self.prepare_and_inject()
            try:
                self.run_events()
                outcome = self.recover(injection)
            except WrongDataError:
                if not injection.may_lose_writes:
                    raise
                outcome = "lost writes that the disk had dropped"
        finally:
            self.cluster.kill()
        return (
            f"{injection.fault} in {injection.region}: {outcome}; "
            f"wrong answers for {self.wrong_seconds:.2f} s"
        )

    # --- the fault --------------------------------------------------------------------------------

    def prepare_and_inject(self) -> Injection:
        rng, cluster = self.rng, self.cluster
        cluster.start()
        earlier: dict[Path, bytes] = {}
        for first in 0, 1:  # the second half rewrites every page of the index
            values = {b"k/%05d" % n: rng.randbytes(100) for n in range(first, KEY_COUNT, 2)}
            with Client(cluster.endpoints, timeout=60) as client, self.expected.writing(values):
                client.put_batch(list(values.items()))
                if first == 0:
                    fill_every_tree(client)
            cluster.stop()  # which flushes
            earlier = earlier or {p: d for n in cluster.nodes for p, d in files_of(n).items()}
            cluster.start()

        # The leader's data has the most ways to spread.
        victim = rng.choice([cluster.leader(), cluster.followers()[0]])
        if rng.random() < 0.5:
            print("another member stops, and lags")
            rng.choice([node for node in cluster.nodes if node is not victim]).stop()
        earlier |= {path: data for path, data in files_of(victim).items() if path.match(WAL)}
        self.put_new_keys()
        if stop := rng.choice([None, None, None, victim.stop, victim.kill, *[cluster.kill] * 2]):
            print(stop.__qualname__)
            stop()
            return self.inject(victim, earlier)
        victim.signal_processes(signal.SIGSTOP, "")  # so that no page moves while we aim at it
        try:
            return self.inject(victim, earlier)
        finally:
            victim.signal_processes(signal.SIGCONT, "")

    def inject(self, victim: MemberNode, earlier: Mapping[Path, bytes]) -> Injection:
        path, region, locations = self.aim(victim)
        fault = self.rng.choice(("flip", *FAULTS))
        offset, source = (self.rng.choice(self.rng.choice(locations)) for _ in range(2))
        if self.files != "database":
            source = self.rng.randrange(offset + 1)
        print(f"{fault} in {region}: {path} at {offset}")
        corrupt(path, fault, offset, self.rng, earlier=earlier.get(path, b""), source=source)
        return Injection(victim, path, fault, region, time.monotonic())

    def aim(self, victim: Node) -> tuple[Path, str, list[range]]:
        """Chooses a file, and returns it with the name and the offsets of a region."""
        rng, files = self.rng, files_of(victim)
        used = {path: range(len(data.rstrip(b"\0")) or 1) for path, data in files.items()}
        segments = [path for path in files if path.match(WAL)]
        if self.files == "database":
            path = database_file(victim)
            regions = live_regions(files[path])
            # Only the key index has no checksums.
            region = rng.choice(["keys", "keys", "revs", rng.choice(sorted(regions))])
            return path, region, regions[region]
        if self.files == "other":
            path = rng.choice(sorted(files.keys() - {*segments, database_file(victim)}))
            return path, path.name, [used[path]]
        if rng.random() < 0.7:
            tail = used[segments[-1]][-rng.choice([1, 6000]) :]
            return segments[-1], "the WAL's tail", [tail]
        path = rng.choice(segments)
        return path, "the WAL", [used[path]]

    # --- clients ----------------------------------------------------------------------------------

    def running(self) -> list[MemberNode]:
        return [node for node in self.cluster.nodes if node.running()]

    def is_victim(self, node: Node) -> bool:
        return self.injection is not None and node is self.injection.victim

    def some_member(self) -> MemberNode:
        """Returns a running member. The victim is twice as likely as each of the others."""
        return self.rng.choice([*self.running(), *filter(self.is_victim, self.running())])

    @contextmanager
    def client(self, node: Node) -> Iterator[Client]:
        """A request that fails ends the block, but not the trial."""
        with suppress(KvnodeError), Client(f"http://{node.address}", timeout=REQUEST_SECONDS) as c:
            yield c

    def on_wrong_answer(self, node: Node, what: str) -> None:
        injection = self.injection
        if not (injection and self.is_victim(node) and injection.victim_may_answer_wrongly):
            role = "the victim" if self.is_victim(node) else "the healthy member"
            raise WrongDataError(f"{role} {node.flag('--name')} {what}")
        self.wrong_seconds = time.monotonic() - injection.time

    def answers_correctly(self, node: Node) -> bool:
        with self.client(node) as client:
            found = {kv.key: kv.value for kv in client.range("k/", prefix=True)}
            if wrong := self.expected.wrong_keys(found):
                self.on_wrong_answer(node, f"has {len(wrong)} wrong keys, such as {wrong[0]!r}")
            return not wrong and not client.status().errors
        return False

    # --- events -----------------------------------------------------------------------------------

    def run_events(self) -> None:
        events = (
            *(self.put_new_keys, self.compare_and_swap, self.read, self.compact, self.defragment),
            *(self.crash, self.move_leader, self.back_up, self.replace_a_healthy_member),
        )
        for event in self.rng.sample(events, self.rng.randint(2, len(events))):
            stopped = [node for node in self.cluster.nodes if not node.running()]
            for node in self.rng.sample(stopped, len(stopped)):
                if len(self.running()) < 2 or self.rng.random() < 0.5:
                    self.start(node)
            print(event.__name__)
            event()

    def start(self, node: Node) -> None:
        print("start", node.flag("--name"))
        node.kill()  # which collects a process that has exited
        node.begin()

    def put_new_keys(self) -> None:
        with self.client(self.some_member()) as client:
            for _ in range(20):
                key, value = b"k/new/%x" % self.rng.getrandbits(64), self.rng.randbytes(100)
                with self.expected.writing({key: value}):
                    client.put(key, value)

    def compare_and_swap(self) -> None:
        """Rewrites half of the keys. No key is ever deleted, so every condition holds."""
        node = self.some_member()
        keys = self.rng.sample(sorted(self.expected.acknowledged), KEY_COUNT // 2)
        with self.client(node) as client:
            for at in range(0, len(keys), 100):
                values = dict.fromkeys(keys[at : at + 100], self.rng.randbytes(20))
                conditions = [version(key) > 0 for key in values]
                with self.expected.writing(values):
                    if not client.txn(*conditions, then=[put(*item) for item in values.items()]):
                        self.on_wrong_answer(node, "has misjudged a transaction")

    def read(self) -> None:
        for node in self.running():
            self.answers_correctly(node)

    def compact(self) -> None:
        with self.client(self.some_member()) as client:
            client.compact(client.put("hot", "").revision)

    def defragment(self) -> None:
        with self.client(self.some_member()) as client:
            client.defragment(timeout=REQUEST_SECONDS)

    def crash(self) -> None:
        self.rng.choice([self.some_member(), self.cluster]).kill()

    def move_leader(self) -> None:
        target = self.some_member()
        for node in self.running():  # only the leader accepts it
            with suppress(grpc.RpcError), self.client(node) as client:
                client.move_leader(member_id(self.cluster, target))

    def back_up(self) -> None:
        node, path = self.some_member(), self.cluster.folder / "backup.db"
        with self.client(node) as client:
            client.range("hot")  # now this member has applied every acknowledged write
            path.write_bytes(b"".join(part.blob for part in client.snapshot()))
            try:
                wrong = self.expected.wrong_keys(keys_of_backup(path))
            except KvnodeError as error:
                raise WrongDataError("a completed backup is unreadable") from error
            if wrong:
                raise WrongDataError(f"a backup has {len(wrong)} wrong keys, such as {wrong[0]!r}")

    def replace_a_healthy_member(self) -> None:
        """Adds the new member first. With only two, the victim would be a second failure."""
        old = self.rng.choice([node for node in self.cluster.nodes if not self.is_victim(node)])
        self.answers_correctly(self.add_member())
        self.remove_member(old)

    # --- the operator -----------------------------------------------------------------------------

    def wait(self, condition: Callable[[], object], what: str) -> None:
        """Waits for a condition, and meanwhile attends to the members that are down."""

        def attend() -> object:
            for node in self.cluster.nodes:
                if not node.running():
                    self.restart_or_remove(node)
            return condition()

        wait_until(attend, what, 90, pause=0.2, retry_on=grpc.RpcError)

    def restart_or_remove(self, node: MemberNode) -> None:
        node.kill()
        if not self.is_victim(node):
            self.start(node)
        elif self.restarts < RESTARTS_MAX:
            self.restarts += 1
            self.start(node)
        else:
            assert names_a_remedy(node), "the victim keeps exiting, and names no remedy"
            self.remove_member(node)

    def healthy_member(self) -> MemberNode:
        return next(node for node in self.cluster.nodes if not self.is_victim(node))

    def maybe_id_of(self, node: MemberNode) -> int | None:
        listed = members(self.healthy_member())
        return next((member.ID for member in listed if node.peer_url in member.peerURLs), None)

    def add_member(self) -> MemberNode:
        name = f"new{self.rng.getrandbits(32):x}"
        node = self.cluster.new_node(name)
        self.cluster.nodes.remove(node)  # it must not start yet
        via = self.healthy_member()
        self.wait(lambda: self.maybe_id_of(node) or add(via, node.peer_url), "a member is added")
        self.cluster.nodes.append(node)
        self.wait(lambda: voter(via, self.maybe_id_of(node)), "the new member votes")
        return node

    def remove_member(self, node: MemberNode) -> None:
        def is_removed() -> object:
            member = self.maybe_id_of(node)
            return member is None or remove(self.healthy_member(), member)

        print("remove", node.flag("--name"))
        self.cluster.nodes.remove(node)
        try:
            self.wait(is_removed, "a member is removed")
        finally:
            node.kill()
        shutil.rmtree(node.data_dir)

    def wait_for_correct_answers(self) -> None:
        # Ask every member, because any of them may show that the corruption has spread.
        self.wait(
            lambda: sum(map(self.answers_correctly, self.running())) == len(self.cluster.nodes),
            "the repairs end",
        )

    def recover(self, injection: Injection) -> str:
        """Waits until all members and their files are intact. Returns what became of the victim."""
        victim, nodes = injection.victim, self.cluster.nodes
        if injection.may_go_unnoticed and victim in nodes:
            self.remove_member(victim)
        self.wait_for_correct_answers()
        if victim in nodes:
            victim.stop()
            # No request may have met the corruption so far, but the next start must find it.
            if not verifies(victim) and self.files == "database":
                corrupt_file = database_file(victim)
                self.wait(lambda: not corrupt_file.exists(), "the database is replaced")
            self.wait_for_correct_answers()
        if len(nodes) < 3:
            self.add_member()
            self.wait_for_correct_answers()
        self.cluster.settle()
        self.cluster.stop()
        assert all(map(verifies, nodes)), "a member's files are still corrupt"
        return "serves" if victim in nodes else "replaced"
