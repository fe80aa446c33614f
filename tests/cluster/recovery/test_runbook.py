"""Follows each section of docs/guides/troubleshooting.md on a cluster with TLS and passwords.

The shell blocks run as they are written, with this cluster's addresses, ids and paths in place of
the examples. The tests take the steps that the page gives in prose.
"""

import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pytest
from pyrage import x25519

from kvnode.backup.files.archive import Archive
from kvnode.backup.files.storage import Folder
from kvnode.base.errors import KvnodeError, RequestError
from kvnode.base.text.times import format_iso
from kvnode.client.client import Client
from kvnode.client.credentials import Credentials
from kvnode.client.load import fetch_load
from tests.cluster.nemesis import suspended
from tests.cluster.recovery.runbook import BLOCKS, PAGE
from tests.support.faults.corruption import database_file
from tests.support.files.archives import wait_archived
from tests.support.files.handmade_archives import add_snapshot
from tests.support.plugins.skips import need_programs
from tests.support.servers.authority import Authority
from tests.support.servers.cluster import Cluster, MemberNode
from tests.support.servers.etcd import require
from tests.support.servers.node import CLI
from tests.support.servers.process import Server, free_ports
from tests.support.waiting import wait_until

EXPORTS, FIRST_LOOK, HEALTH_PAGES = BLOCKS["Troubleshooting"]
LOST_ID, HEALTHY_ID, DATA_DIR = "2f5225878c2ecb2d", "8e9e05c52164694d", "/var/lib/kvnode"
END_JOBS = "trap 'kill $(jobs -p) 2>/dev/null || true' EXIT\n"
SECONDS_MAX = 120

slow = pytest.mark.slow(seconds=40)


def flag(node: MemberNode, name: str, value: str | None = None) -> str:
    """Returns a flag's value, after setting it if `value` is given."""
    at = node.argv.index(name) + 1
    node.argv[at] = value or node.argv[at]
    return node.argv[at]


class Operator:
    """Three members, and a shell in `folder`. The clients' certificate names no user."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.ca, self.peer_ca = Authority(folder), Authority(folder, "peer-ca")
        server, client = self.ca.server(), self.ca.issue("client")
        self.credentials = Credentials(self.ca.root.cert, client.cert, client.key)
        for name in ("ca", "client", "server"):
            (folder / f"{name}.crt").symlink_to(f"{name}.pem")
        (folder / "root-password").write_text("secret\n")
        self.cluster = Cluster(
            folder,
            3,
            *self.peer_ca.peer_flags(),
            f"--cert-file={server.cert}",
            f"--key-file={server.key}",
            f"--trusted-ca-file={self.ca.root.cert}",
            "--client-cert-auth",
            "--bcrypt-cost=4",
            "--quota-backend-bytes=4000000",
            scheme="https",
        )
        self.nodes = self.cluster.nodes
        for node in self.nodes:
            flag(node, "--listen-client-urls", f"https://{node.address}")
            flag(node, "--listen-zmq-urls", "off")

    def client(self, *nodes: MemberNode, **login: str) -> Client:
        return Client(
            [f"https://{node.address}" for node in nodes or self.nodes],
            timeout=60,
            credentials=self.credentials,
            **login,
        )

    def root(self, *nodes: MemberNode) -> Client:
        return self.client(*nodes, user="root", password="secret")

    def start(self) -> None:
        self.cluster.start()
        with self.client() as client:
            client.put("KEY", "the value")
            client.user_add("root", "secret")
            client.user_grant_role("root", "root")
            client.auth_enable()
        self.ids = {}
        for node in self.nodes:
            with self.root(node) as client:  # The read waits until this member has everything.
                self.ids[node] = f"{client.range('KEY').header.member_id:x}"

    def script(self, text: str, own: dict[str, object] | None = None) -> str:
        """Replaces the examples in `text` with this cluster's addresses, and with `own`."""
        real = {f"10.0.0.{n}:2379": node.address for n, node in enumerate(self.nodes, 1)}
        real |= {example: str(value) for example, value in (own or {}).items()}
        return re.sub("|".join(map(re.escape, real)), lambda m: real[m[0]], text)

    def run(self, block: str, own: dict[str, object] | None = None, check: bool = True) -> str:
        """Runs a block after the page's exports, and returns its output. It answers yes."""
        script = self.script(EXPORTS + block, own)
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        done = subprocess.run(
            ["timeout", str(SECONDS_MAX), "bash", "-ec" if check else "-c", END_JOBS + script],
            cwd=self.folder,
            input="y\n",
            text=True,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env=os.environ | {"PATH": path, "no_proxy": "*", "KVNODE_COMMAND_TIMEOUT": "60s"},
        )
        assert not check or done.returncode == 0, f"{script}\n{done.stdout}"
        return done.stdout

    def metric(self, node: MemberNode, name: str) -> float:
        """Scrapes a member as Prometheus does, without a login. A missing metric is -1."""
        page = self.run(
            "curl -sSf --cacert ca.crt --cert client.crt --key client.key "
            f"https://{node.address}/metrics"
        )
        return min(map(float, re.findall(rf"^{name}(?:{{.*}})? (\S+)$", page, re.M)), default=-1)

    def add_again(self, node: MemberNode, remove: bool = False) -> None:
        """Adds a member with an empty directory, as in "A member is lost"."""
        (block,) = BLOCKS["A member is lost"]
        node.kill()
        shutil.rmtree(node.data_dir, ignore_errors=True)
        printed = self.run(
            block if remove else block.splitlines()[-1],
            {
                LOST_ID: self.ids[node],
                " n3 ": f" {flag(node, '--name')} ",
                "https://10.0.0.3:2380": node.peer_url,
            },
        )
        flag(node, "--initial-cluster", re.findall(r'ETCD_INITIAL_CLUSTER="(.*)"', printed)[0])
        flag(node, "--initial-cluster-state", "existing")
        node.start()
        with self.root(node) as client:
            wait_until(
                lambda: not any(row.is_learner for row in client.member_list().members),
                retry_on=KvnodeError,
            )

    def check_over(self) -> None:
        """Every member is healthy, votes, accepts a put and has the first key."""
        self.run(FIRST_LOOK)
        assert self.run(HEALTH_PAGES).count('"health":"true"') == 3
        assert not self.run("kvnode alarm list")
        rows = self.run("kvnode member list").splitlines()
        assert [", started, " in row and row.endswith("false") for row in rows] == [True] * 3
        for node in self.nodes:
            assert any(node.peer_url in row for row in rows)
            with self.root(node) as client:
                client.put("again", "1")
                assert client.get("KEY").value == b"the value"


def logged(text: str, node: MemberNode) -> None:
    """Waits for a line that the page names as a symptom."""
    assert text in " ".join(PAGE.split())
    node.wait_line(text)


@pytest.fixture
def operator(tmp_path: Path) -> Iterator[Operator]:
    need_programs("curl")
    made = Operator(tmp_path)
    try:
        made.start()
        yield made
        made.check_over()
        made.cluster.stop()
    finally:
        made.cluster.kill()
    made.cluster.fsck()


def test_each_section_has_a_test() -> None:
    _, *sections = BLOCKS
    sources = "".join(path.read_text() for path in Path(__file__).parent.glob("test_*.py"))
    tests = set(re.findall(r"^def (\w+)", sources, re.MULTILINE))
    assert {f"test_{name.lower().replace(' ', '_')}" for name in sections} <= tests


@slow
def test_a_client_cannot_connect(operator: Operator) -> None:
    """etcdctl prints the errors that the page lists."""
    etcdctl = require("etcdctl")
    node = f"--endpoints=https://{operator.nodes[0].address}"
    mistakes = {
        "connection refused": f"--endpoints=127.0.0.1:{free_ports(1)[0]}",
        "x509: certificate signed by unknown authority": f"{node} --cacert=peer-ca.pem",
        "tls: certificate required": f"{node} --cacert=ca.crt",
    }
    for error, flags in mistakes.items():
        assert error in PAGE
        command = f"env -i {etcdctl} {flags} --command-timeout=1s get KEY"
        wait_until(lambda e=error, c=command: e in operator.run(c, check=False), error)


@slow
def test_a_node_fails_to_start(operator: Operator) -> None:
    """After a crash of all members, they recover without an operator."""
    operator.cluster.kill()
    operator.cluster.start()


@slow
def test_a_member_is_lost(operator: Operator) -> None:
    lost, other, _ = operator.nodes  # The first endpoint is down while the commands run.
    lost.kill()
    logged("lost TCP streaming connection with remote peer", other)
    assert operator.metric(other, "etcd_network_active_peers") == 0
    shutil.rmtree(lost.data_dir)
    with pytest.raises(RuntimeError, match="has already been bootstrapped"):
        lost.start()
    operator.add_again(lost, remove=True)


@slow
def test_the_quorum_is_lost(operator: Operator) -> None:
    read_a_copy, rebuild = BLOCKS["The quorum is lost"]
    *lost, survivor = operator.nodes
    with operator.root(survivor) as client:
        client.get("KEY")
        for node in lost:
            node.kill()
        wait_until(lambda: operator.metric(survivor, "etcd_server_has_leader") == 0)
        logged("this member has no leader", survivor)
        assert "RAFT NO LEADER" in operator.run(HEALTH_PAGES)
        assert client.get("KEY", serializable=True).value == b"the value"
    survivor.kill()
    own = {DATA_DIR: survivor.data_dir, "12379": free_ports(1)[0]}
    assert "KEY\nthe value\n" in operator.run(read_a_copy, own)
    assert "Recovered" in operator.run(rebuild, own)
    operator.run("kvnode snapshot status before.db")
    survivor.start()
    for node in lost:
        operator.add_again(node)


@slow
def test_the_leader_has_changed(operator: Operator) -> None:
    """tests/sim/test_election_log.py has the other causes."""
    leader = next(n for n in operator.nodes if operator.metric(n, "etcd_server_is_leader"))
    others = [node for node in operator.nodes if node is not leader]
    cause = f"no heartbeat from leader {operator.ids[leader]}"
    with suspended(leader):
        wait_until(lambda: any(operator.metric(node, "etcd_server_is_leader") for node in others))
        wait_until(lambda: any(cause in "".join(node.tail) for node in others), cause)
    logged("this leader sent no heartbeat for", leader)
    logged("stepping down:", leader)


@pytest.mark.slow(seconds=60)
def test_failover_to_a_standby_site(operator: Operator) -> None:
    add, promote = BLOCKS["Failover to a standby site"]
    old_site, standby = [*operator.nodes], operator.cluster.new_node("standby")
    operator.nodes.remove(standby)
    flag(standby, "--listen-client-urls", f"https://{standby.address}")
    flag(standby, "--listen-zmq-urls", "off")
    printed = operator.run(add, {"https://10.0.9.1:2380": standby.peer_url})
    flag(standby, "--initial-cluster", re.findall(r'ETCD_INITIAL_CLUSTER="(.*)"', printed)[0])
    try:
        standby.start()
        with operator.root() as client:
            lease = client.grant(3600).id
            revision = client.put("leased", "1", lease=lease).revision
        wait_until(
            lambda: operator.metric(standby, "etcd_debugging_mvcc_current_revision") == revision
        )
        operator.cluster.kill()
        logged("this member has no leader", standby)
        assert operator.metric(standby, "etcd_server_is_learner") == 1
        standby.stop()
        assert "Recovered" in operator.run(promote, {DATA_DIR: standby.data_dir})
        standby.start()
        with operator.root(standby) as client:
            assert client.time_to_live(lease, keys=True).keys == [b"leased"]
            assert client.put("new site", "1").revision > revision + 1_000_000_000
        for node in old_site:  # They return together, so they could form a quorum.
            node.begin()
        for node in old_site:
            logged("permanently removed", node)
            node.wait_end()
            with pytest.raises(RuntimeError, match="removed"):
                node.start()
    except BaseException:
        standby.kill()
        raise
    operator.nodes[0] = standby
    for node in operator.nodes[1:]:
        operator.add_again(node)


@pytest.mark.slow(seconds=60)
def test_someone_deleted_the_wrong_keys(operator: Operator) -> None:
    from_the_cluster, from_the_archive, roll_back = BLOCKS["Someone deleted the wrong keys"]
    place = operator.folder / "archive"
    archive, identity = Archive(Folder(str(place))), x25519.Identity.generate()
    (operator.folder / "ops.key").write_text(str(identity))
    archiver = Server(
        [
            "bash",
            "-c",
            operator.script(
                f"cd {operator.folder}\n{EXPORTS}exec {shlex.join(CLI)} "
                f"backup --archive {place} --follow "
                f"--encrypt-to {identity.to_public()}"
            ),
        ],
        lambda line: True,
    )

    with operator.root() as client, archiver:
        wait_archived(archive, client)
        for name in "abc":
            client.put(f"/shop/{name}", name)
        for number, block in enumerate((from_the_cluster, from_the_archive, roll_back)):
            stamp = client.get("/shop/c", stamps=True).stamp
            wait_until(lambda stamp=stamp: time.time() * 1000 > stamp.time_ms + 1)
            mistake = client.delete("/shop/", prefix=True).revision
            other = client.put("/other", str(number)).revision
            if "--archive" in block:
                wait_archived(archive, client)
                client.compact(other)
            printed = operator.run(
                f"export KVNODE_IDENTITY=ops.key\n{block}",
                {
                    "4711": mistake,
                    "s3://backups/prod": place,
                    "2027-01-05T12:00Z": format_iso(stamp.time),
                },
            )
            if "kvnode history" in block:
                assert re.search(rf"^revision {mistake}\b.*root", printed, re.MULTILINE)
            assert b"".join(kv.value for kv in client.range("/shop/", prefix=True).kvs) == b"abc"
            assert client.get("/other").mod_revision == other


def move(operator: Operator, *nodes: MemberNode) -> None:
    """Gives these members new peer URLs in the flags of all members."""
    for node in nodes:
        node.peer_url = f"https://127.0.0.1:{free_ports(1)[0]}"
        flag(node, "--listen-peer-urls", flag(node, "--initial-advertise-peer-urls", node.peer_url))
    members = ",".join(f"{flag(node, '--name')}={node.peer_url}" for node in operator.nodes)
    for node in operator.nodes:
        flag(node, "--initial-cluster", members)


@pytest.mark.slow(seconds=45)
def test_the_addresses_have_changed(operator: Operator) -> None:
    rebuild, update = BLOCKS["The addresses have changed"]

    def store_url(node: MemberNode) -> None:
        own = {HEALTHY_ID: operator.ids[node], "https://10.0.1.1:2380": node.peer_url}
        operator.run(update, own)

    moved = operator.nodes[1]
    move(operator, moved)
    store_url(moved)
    moved.stop()
    moved.start()
    operator.check_over()

    operator.cluster.kill()
    move(operator, *operator.nodes)
    moved.begin()
    logged("the other members connect to", moved)
    moved.kill()
    own = {f"n{n}.kvnode": node.data_dir for n, node in enumerate(operator.nodes, 1)}
    assert "addresses have changed" in operator.run(rebuild.replace("--force", ""), own, False)
    printed = operator.run(rebuild, own)
    assert "Lost: no acknowledged write" in printed
    (best,) = [node for node in operator.nodes if f"Start it on {node.data_dir} " in printed]
    best.start()
    store_url(best)
    for node in operator.nodes:
        if node is not best:
            operator.add_again(node)


@slow
def test_a_member_belongs_to_another_cluster(operator: Operator) -> None:
    other, _, restored = operator.nodes
    restored.stop()
    names = "--name", "--data-dir", "--initial-cluster", "--initial-advertise-peer-urls"
    operator.run(
        f"kvnode snapshot save --data-dir {restored.data_dir} s.db; "
        f"rm -r {restored.data_dir}; kvnode snapshot restore s.db "
        + " ".join(f"{name}={flag(restored, name)}" for name in names)
    )
    restored.begin()
    for node in (restored, other):
        logged("cluster ID mismatch", node)
    assert operator.metric(other, "kvnode_cluster_id_mismatches_total") > 0
    restored.stop()
    (show_contents,) = BLOCKS["A member belongs to another cluster"]
    assert "KEY" in operator.run(show_contents, {DATA_DIR: restored.data_dir})
    operator.add_again(restored, remove=True)


@slow
def test_the_disk_or_the_quota_is_full(operator: Operator) -> None:
    """This fills the quota. test_full_disks.py fills real disks."""
    (compact,) = BLOCKS["The disk or the quota is full"]
    with operator.root() as client:
        with pytest.raises(RequestError, match="database space exceeded"):
            for number in count():
                client.put(f"big/{number}", bytes(200_000))
        wait_until(lambda: "ALARM NOSPACE" in operator.run(HEALTH_PAGES), retry_on=KvnodeError)
        assert "NOSPACE" in operator.run("kvnode alarm list")
        assert "big/" in operator.run("kvnode du")
        operator.run(f"kvnode del --prefix big/\n{compact}kvnode defrag")
        wait_until(
            lambda: operator.run(HEALTH_PAGES).count('"health":"true"') == 3, retry_on=KvnodeError
        )


@slow
def test_a_certificate_has_expired(operator: Operator) -> None:
    (end_date,) = BLOCKS["A certificate has expired"]
    operator.ca.server(days=(-2, -1))
    wait_until(lambda: operator.run(HEALTH_PAGES).count("certificate has expired") == 3)
    assert "certificate verify failed: certificate has expired" in operator.run(
        "kvnode endpoint health --command-timeout 5s", check=False
    )
    assert "EXPIRED since" in operator.run(end_date)
    operator.ca.server()
    wait_until(lambda: "expired" not in operator.run(HEALTH_PAGES))

    operator.ca.issue("client", days=(-2, -1))
    operator.run(HEALTH_PAGES)
    logged("a client was refused: certificate has expired", operator.nodes[0])
    operator.ca.issue("client")

    operator.peer_ca.member(days=(-2, -1))
    operator.nodes[2].stop()
    operator.nodes[2].begin()
    operator.nodes[2].wait_line(
        f"no connection to {operator.nodes[0].peer_url[8:]}: certificate has expired"
    )
    operator.peer_ca.member()
    wait_until(lambda: operator.nodes[2].ready_seconds > 0)


@slow
def test_the_root_password_is_lost(operator: Operator) -> None:
    create, set_password = BLOCKS["The root password is lost"]
    (flags,) = re.findall(r"```text\n(--listen-client-urls.*?)```", PAGE, re.S)
    own = {"12379": free_ports(1)[0], "rescue": operator.folder / "rescue"}
    operator.run("echo lost | kvnode user passwd root --interactive=false")
    operator.run(create, own)
    node = operator.nodes[0]
    node.stop()
    usual = node.argv
    node.argv = usual + operator.script(flags, own).split()
    with node:
        operator.run(set_password, own)
    node.argv = usual
    node.start()


@slow
def test_the_clocks_differ(operator: Operator) -> None:
    """test_clocks.py shifts real clocks."""
    (move_leader,) = BLOCKS["The clocks differ"]
    node = next(n for n in operator.nodes if not operator.metric(n, "etcd_server_is_leader"))
    wait_until(lambda: 0 <= operator.metric(node, "kvnode_peer_clock_skew_seconds") < 1)
    operator.run(move_leader, {HEALTHY_ID: operator.ids[node]})
    wait_until(lambda: operator.metric(node, "etcd_server_is_leader") == 1)


@slow
def test_there_are_too_many_connections(operator: Operator) -> None:
    """test_many_connections.py fills a node."""
    section = PAGE[
        PAGE.index("## There are too many connections") : PAGE.index("## Requests are slow")
    ]
    for name in re.findall(r"`((?:kvnode|process)_\w+)`", section):
        assert operator.metric(operator.nodes[0], name) >= 0, name


@slow
def test_a_client_overloads_the_cluster(operator: Operator) -> None:
    """The operator limits their own address. test_noisy_client.py has real noise."""
    find, by_keys, limit, clean_up = BLOCKS["A client overloads the cluster"]
    own: dict[str, object] = {"10.0.3.7": "127.0.0.1"}
    with operator.root() as client:
        client.grant(3600)
        operator.run(by_keys + limit, own)
        assert re.search(r"root +127\.0\.0\.1", operator.run(find))
        assert fetch_load(client).limits
        operator.run(clean_up, own)
        assert not client.leases().leases and not fetch_load(client).limits


@slow
def test_requests_are_slow(operator: Operator) -> None:
    (move_leader,) = BLOCKS["Requests are slow"]
    section = PAGE[PAGE.index("## Requests are slow") : PAGE.index("## Data is corrupt")]
    node = next(n for n in operator.nodes if not operator.metric(n, "etcd_server_is_leader"))
    for name in re.findall(r"`((?:etcd|grpc|process)_\w+)`", section):
        wait_until(lambda name=name: operator.metric(node, f"{name}(?:_count)?") >= 0)
    operator.run(move_leader, {HEALTHY_ID: operator.ids[node]})
    wait_until(lambda: operator.metric(node, "etcd_server_is_leader") == 1)


@slow
def test_data_is_corrupt(operator: Operator) -> None:
    """The alarm stops the whole cluster, as it does if no majority agrees on the data."""
    verify, disarm = BLOCKS["Data is corrupt"]
    intact, *others = operator.nodes
    with operator.root(intact) as client:
        client.alarms("ACTIVATE", "CORRUPT")
    assert "etcdserver: corrupt cluster" in operator.run("kvnode put a b", check=False)
    assert "CORRUPT" in operator.run("kvnode alarm list")
    operator.cluster.stop()
    own = {DATA_DIR: intact.data_dir}
    operator.run(verify + BLOCKS["The quorum is lost"][1], own)
    intact.start()
    operator.run(disarm)
    for node in others:
        operator.add_again(node)


@slow
def test_a_single_node_is_corrupt(operator: Operator) -> None:
    """The cluster shrinks to one member first, and grows again at the end."""
    salvage, restore, disarm = BLOCKS["A single node is corrupt"]
    node, *others = operator.nodes
    with operator.root(node) as client:
        client.put("twice", "overwritten")
        client.put("twice", "flushed")
    operator.cluster.stop()
    own = {DATA_DIR: node.data_dir, " n1 ": f" {flag(node, '--name')} "}
    own["https://10.0.0.1:2380"] = node.peer_url
    operator.run(BLOCKS["The quorum is lost"][1], own)
    state = node.data_dir / "member/state"
    flushed = shutil.copytree(state, operator.folder / "flushed")
    node.start()
    with operator.root(node) as client:
        client.put("late", "only in the WAL")
        client.alarms("ACTIVATE", "CORRUPT")
    node.stop()  # A kill might interrupt a write, so the last flush is undone instead.
    shutil.copytree(flushed, state, dirs_exist_ok=True)
    for path in (database_file(node), *node.data_dir.glob("member/wal/*.wal")):
        path.write_bytes(path.read_bytes().replace(b"overwritten", b"Overwritten"))
    with pytest.raises(RuntimeError, match="--salvage"):
        node.start()
    assert "No current key, lease, user or role is lost" in operator.run(salvage, own)
    operator.run(restore, own)
    node.start()
    operator.run(disarm)
    with operator.root(node) as client:
        assert client.get("twice").value == b"flushed"
        assert client.get("late").value == b"only in the WAL"
    with operator.client(node) as client, pytest.raises(RequestError, match="permission denied"):
        client.get("late")
    for other in others:
        operator.add_again(other)


@slow
def test_a_process_keeps_crashing(operator: Operator) -> None:
    node = operator.nodes[0]
    node.kill_process("gateway")
    logged("a process died, starting it again", node)
    assert operator.metric(node, "kvnode_process_restarts_total") == 1


@slow
def test_a_process_hangs(operator: Operator) -> None:
    node = operator.nodes[2]
    node.signal_processes(signal.SIGSTOP, "applier")
    logged("a process has made no progress", node)
    (command,) = re.findall(r"`(ps -o .*?)`", PAGE)
    assert re.search(r"^T\S* +kvnode: applier", operator.run(command), re.MULTILINE)
    node.kill()
    node.start()


@slow
def test_continuous_backup_lags(operator: Operator) -> None:
    (listing,) = BLOCKS["Continuous backup lags"]
    follow = (
        "kvnode backup --archive /var/backups/kvnode --follow &\n"
        f"until {listing.strip()} | grep '^period '; do sleep 1; done"
    )
    assert "timeline 0001-" in operator.run(follow, {"/var/backups/kvnode": operator.folder / "a"})


@slow
def test_the_backup_archive_has_several_lineages(operator: Operator) -> None:
    (block,) = BLOCKS["The backup archive has several lineages"]
    archive = Archive(Folder(str(operator.folder / "two")))
    for timeline in "0001-6683e5868ba478dc", "0002-d":
        add_snapshot(archive, 1, 1000, timeline)
    assert "is retired" in operator.run(block, {"/var/backups/kvnode": operator.folder / "two"})


@slow
def test_a_backup_is_overdue(operator: Operator) -> None:
    (backup,) = BLOCKS["A backup is overdue"]
    assert operator.metric(operator.nodes[2], "kvnode_backup_age_seconds") == -1
    operator.run(backup, {"/var/backups/kvnode": operator.folder / "backups"})
    wait_until(lambda: operator.metric(operator.nodes[2], "kvnode_backup_age_seconds") >= 0)
