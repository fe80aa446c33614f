"""Members of kvnode or etcd with mutual TLS and users, and the requests of their operator.

Each member keeps its name and its addresses, even when it is replaced. The operator repeats a
request until it succeeds, because etcd refuses to change the members for 5 s after a restart, and
because another operation may be stopping the member that was asked.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable
from contextlib import ExitStack
from random import Random
from typing import TypeVar

from bench.harness.servers import QUIET_ETCD, urls_of
from kvnode import Client
from kvnode.base.codes import Kind
from kvnode.base.errors import KvnodeError
from kvnode.client.messages import op_put, put_request, txn_request
from tests.cluster.versions.builds import Build
from tests.soak.evidence import Evidence, Log
from tests.support.servers.authority import Authority
from tests.support.servers.cluster import Cluster, EtcdCluster, MemberNode
from tests.support.waiting import wait_until

T = TypeVar("T")

USER, PASSWORD = "app", "secret"
ADMIN_TIMEOUT_SECONDS = 10
RETRY_SECONDS = 0.05
FILL_TRANSACTIONS, FILL_PUTS, FILL_VALUE = 20, 100, "v" * 2000
"""4 MB, so that a backup, a defragmentation and a new member have something to copy."""


class Members:
    """Starts three members, and leaves their end to `stack`. Without a `build`, it runs etcd.

    With `has_spare` there are five. The `spare` is not among the `nodes`, so no client uses it.
    """

    def __init__(
        self,
        evidence: Evidence,
        stack: ExitStack,
        build: Build | None,
        gateways: int,
        rng: Random,
        has_spare: bool = False,
    ) -> None:
        self.rng = rng
        self.is_etcd = build is None
        kind, flags = (Cluster, [f"--gateways={gateways}"]) if build else (EtcdCluster, QUIET_ETCD)
        self.cluster = kind(evidence.folder, 5 if has_spare else 3, "--bcrypt-cost=4", *flags)
        self.authority = Authority(evidence.folder)
        self.cluster.use_mutual_tls(self.authority)
        for node in self.cluster.nodes:
            node.name = node.flag("--name")
            node.tail = Log(evidence, node.name, is_checked=not self.is_etcd)
            if build:
                build.adopt(node)
        stack.callback(self.cluster.kill)
        self.cluster.start()
        self.spare = None
        if has_spare:
            # Among equal logs, the lowest ID is the first choice for a successor.
            self.cluster.nodes.sort(key=lambda node: -self.cluster.status(node).header.member_id)
            self.spare = self.cluster.nodes[-1]
        self.nodes = [node for node in self.cluster.nodes if node is not self.spare]
        self.serving = set(self.nodes)
        """The voters that run, and that no operation is about to stop or remove."""
        with self.root_client(self.nodes[0]) as root:
            _add_users(root)
            _fill(root)

    def root_client(self, node: MemberNode) -> Client:
        return Client(urls_of([node]), ADMIN_TIMEOUT_SECONDS, credentials=self.cluster.credentials)

    def any_serving(self) -> MemberNode:
        return self.rng.choice(self.serving_nodes())

    def leader(self) -> MemberNode:
        return self.cluster.leader()  # type: ignore[return-value]

    def follower(self) -> MemberNode:
        """Returns the leader if no other member serves."""
        leader = self.leader()
        return self.rng.choice([n for n in self.serving_nodes() if n is not leader] or [leader])

    def serving_nodes(self) -> list[MemberNode]:
        return [node for node in self.nodes if node in self.serving]

    def ask(
        self, request: Callable[[Client], T], pick: Callable[[], MemberNode] | None = None
    ) -> T:
        """Repeats a request as root until it succeeds. `pick` chooses each attempt's member."""

        def attempt() -> list[T]:
            with self.root_client((pick or self.any_serving)()) as root:
                return [request(root)]

        what = "a request of the operator"
        return wait_until(attempt, what, pause=RETRY_SECONDS, retry_on=KvnodeError)[0]

    def stop(self, node: MemberNode) -> None:
        self.serving.discard(node)
        node.stop()

    def start(self, node: MemberNode) -> None:
        node.start()
        self.serving.add(node)

    def on_promotion(self, node: MemberNode) -> None:
        self.serving.add(node)

    def remove(self, node: MemberNode) -> None:
        """Removes a member. If it runs, it may be the one that is asked, and it exits by itself."""

        def request(root: Client) -> None:
            if member := member_id(root, node):
                root.member_remove(member)

        picks = iter([self.any_serving()])
        self.serving.discard(node)
        was_running = node.running()
        self.ask(request, lambda: next(picks, None) or self.any_serving())
        if was_running:
            node.wait_end()

    def add(self, node: MemberNode, learner: bool = False) -> int:
        """Adds a removed member again, and prepares its start without data. Returns its new ID."""

        def request(root: Client) -> int:
            known = member_id(root, node)
            return known or root.member_add([node.peer_url], learner=learner).member.id

        member = self.ask(request)
        shutil.rmtree(node.data_dir)
        present = filter(None, (*self.serving_nodes(), self.spare, node))
        initial = ",".join(f"{n.name}={n.peer_url}" for n in present)
        node.argv[node.argv.index("--initial-cluster") + 1] = initial
        node.argv[node.argv.index("--initial-cluster-state") + 1] = "existing"
        return member

    def wait_voter(self, member: int) -> None:
        """Waits until a member that was added without `learner` votes."""

        def is_voter(root: Client) -> bool:
            return any(
                row.id == member and not row.is_learner for row in root.member_list().members
            )

        wait_until(lambda: self.ask(is_voter), "the new member votes", pause=RETRY_SECONDS)


def member_id(root: Client, node: MemberNode) -> int:
    """Returns the ID of the member at this node's peer URL, or 0."""
    rows = root.member_list().members
    return next((row.id for row in rows if node.peer_url in row.peer_urls), 0)


def _add_users(root: Client) -> None:
    for name in ("root", USER):
        root.user_add(name, PASSWORD)
        root.role_add(name)
        root.user_grant_role(name, name)
    root.role_grant_permission(USER, "READWRITE", "", prefix=True)
    root.auth_enable()


def _fill(root: Client) -> None:
    for first in range(0, FILL_TRANSACTIONS * FILL_PUTS, FILL_PUTS):
        keys = (f"fill/{number}" for number in range(first, first + FILL_PUTS))
        puts = [op_put(put_request(key, FILL_VALUE)) for key in keys]
        root.call(Kind.TXN, txn_request([], puts, []))
