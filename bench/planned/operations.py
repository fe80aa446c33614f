"""The planned operations. Each begins and ends with voters that run the build under test.

An operation has one or two steps, and each step has its own row in the report. So the failures of
a removal can't hide those of the `member add` that follows it.
"""

from __future__ import annotations

import itertools
import socket
import ssl
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

from cryptography.hazmat.primitives import serialization

from bench.planned import probes, unhealthy
from bench.planned.load import Load
from bench.planned.members import PASSWORD, RETRY_SECONDS, USER, Members, member_id
from kvnode import Client
from kvnode.base.codes import Code
from kvnode.base.errors import RequestError
from tests.cluster.versions.builds import Build
from tests.support.clients.watch_stream import open_channel
from tests.support.servers.authority import Authority, Certificate, client_context
from tests.support.servers.cluster import MemberNode
from tests.support.waiting import wait_until

UNHEALTHY_SECONDS_MAX = 1.5  # before the operation


class Operator:
    """Carries out the steps. `previous` is the build that `rollback` returns to."""

    def __init__(
        self, members: Members, load: Load, build: Build | None, previous: Build | None
    ) -> None:
        self.members, self.load = members, load
        self.build, self.previous = build, previous
        self._user_numbers = itertools.count()

    # --- restarts -------------------------------------------------------------------------------

    def restart_follower(self) -> None:
        self._restart(self.members.follower())

    def restart_leader(self) -> None:
        self._restart(self.members.leader())

    def rollback(self) -> None:
        self._restart_all(self.previous)

    def upgrade(self) -> None:
        self._restart_all(self.build)

    def _restart(self, node: MemberNode, build: Build | None = None) -> None:
        self.members.stop(node)
        if build:
            build.adopt(node)
        self.members.start(node)
        self.load.use(self.members.nodes)

    def _restart_all(self, build: Build | None) -> None:
        for node in self.members.rng.sample(self.members.nodes, 3):
            self._restart(node, build)
            self.load.settle()

    # --- changes of the members -----------------------------------------------------------------

    def replace(self) -> None:
        self._retire()
        self.add()

    def replace_by_learner(self) -> None:
        self._add_by_learner(self._retire())

    def remove_follower(self) -> None:
        self.members.remove(self.members.follower())

    def remove_leader(self) -> None:
        self.members.remove(self.members.leader())

    def shrink(self) -> None:
        self.members.remove(self.members.any_serving())
        self.load.settle()
        self.members.remove(self.members.any_serving())

    def add(self) -> None:
        """Brings back each removed member with a plain `member add`, at its old address."""
        members = self.members
        for node in [node for node in members.nodes if node not in members.serving]:
            if members.is_etcd and len(members.serving) == 1:
                self._add_by_learner(node)  # etcd would have no quorum until the new member runs
            else:
                self._add_plainly(node)

    def _add_plainly(self, node: MemberNode) -> None:
        members = self.members
        with probes.first_clients(members, node, self.load.recorder):
            member = members.add(node)
            members.start(node)
        members.wait_voter(member)
        self.load.use(members.nodes)

    def _add_by_learner(self, node: MemberNode) -> None:
        members, recorder = self.members, self.load.recorder
        self.load.use(members.serving_nodes())  # a learner would end the watches that reach it
        recorder.expect_learner()
        member = members.add(node, learner=True)
        node.start()

        def promote(root: Client) -> None:
            if any(row.id == member and row.is_learner for row in root.member_list().members):
                root.member_promote(member)
            recorder.on_promotion()
            probes.put(channel, recorder)

        with open_channel(node.address, members.cluster.credentials) as channel:
            probes.put(channel, recorder)  # this is refused, and leaves the channel connected
            members.ask(promote)
        members.on_promotion(node)
        self.load.use(members.nodes)

    def _retire(self) -> MemberNode:
        """Stops any member, and then removes it."""
        node = self.members.any_serving()
        self.members.stop(node)
        self.members.remove(node)
        return node

    # --- operations beside an unhealthy member --------------------------------------------------

    def beside(self, fault: unhealthy.Fault, removes: bool) -> None:
        """Restarts or removes the leader, just or shortly after the spare has become unhealthy."""
        members = self.members
        assert members.spare is not None
        while (leader := members.leader()) is members.spare:
            self.move_leader()
        with fault(members.spare):
            time.sleep(members.rng.choice([0, members.rng.uniform(0, UNHEALTHY_SECONDS_MAX)]))
            if removes:
                members.remove(leader)
            else:
                self._restart(leader)
            self.load.settle()

    # --- operations that stop no member ---------------------------------------------------------

    def move_leader(self) -> None:
        def request(root: Client) -> None:
            root.move_leader(member_id(root, self.members.follower()))

        self.members.ask(request, self.members.leader)

    def defragment(self) -> None:
        self.members.ask(Client.defragment)

    def compact(self) -> None:
        def request(root: Client) -> None:
            try:
                root.compact(self.load.unneeded_revision, physical=True)
            except RequestError as error:
                if error.code != Code.COMPACTED:  # by an earlier request
                    raise

        self.members.ask(request)

    def backup(self) -> None:
        assert self.members.ask(lambda root: [*root.snapshot()])

    def certificates(self) -> None:
        """Renews the certificates of both ports, and waits until the clients get the new one."""
        members, node = self.members, self.members.nodes[0]
        flags = dict(word.split("=", 1) for word in node.argv if "-file=" in word)
        _renew(members.cluster.peer_authority, flags["--peer-cert-file"], flags["--peer-key-file"])
        renewed = _renew(members.authority, flags["--cert-file"], flags["--key-file"])
        expected = renewed.made.public_bytes(serialization.Encoding.DER)
        own = members.cluster.credentials
        context = client_context(own.cacert)
        context.load_cert_chain(own.cert, own.key)
        wait_until(
            lambda: all(_certificate_of(n, context) == expected for n in members.serving_nodes()),
            "the members use the new certificate",
            pause=RETRY_SECONDS,
            retry_on=OSError,
        )

    def users(self) -> None:
        """Adds, changes and deletes a user and a role, which the clients' user also gets."""

        def request(root: Client) -> None:
            name = f"guest-{next(self._user_numbers)}"  # a failed attempt may leave its name taken
            root.role_add(name)
            root.role_grant_permission(name, "READ", name)
            root.user_add(name, PASSWORD)
            root.user_grant_role(name, name)
            root.user_grant_role(USER, name)
            root.user_change_password(name, "other")
            root.user_delete(name)
            root.role_delete(name)

        self.members.ask(request)


def _renew(authority: Authority, cert_file: str, key_file: str) -> Certificate:
    """Keeps the key, so that a member that starts meanwhile never reads a mismatched pair."""
    key = serialization.load_pem_private_key(Path(key_file).read_bytes(), None)
    renewed = authority.member("renewed", cn=Path(cert_file).stem, key=key)
    renewed.cert.replace(cert_file)
    return renewed


def _certificate_of(node: MemberNode, context: ssl.SSLContext) -> bytes | None:
    with (
        socket.create_connection(("127.0.0.1", node.port), timeout=10) as plain,
        context.wrap_socket(plain, server_hostname="localhost") as secure,
    ):
        return secure.getpeercert(binary_form=True)


class Step(NamedTuple):
    title: str
    run: Callable[[Operator], None]
    removals: int = 0
    """How many running members it removes."""


ADD = Step("Adding a third member", Operator.add)
UPGRADE = Step("Rolling upgrade", Operator.upgrade)
ONLINE = {
    "move_leader": [Step("Leader transfer", Operator.move_leader)],
    "defragment": [Step("Defragmentation", Operator.defragment)],
    "compact": [Step("Compaction", Operator.compact)],
    "backup": [Step("Backup", Operator.backup)],
    "certificates": [Step("Renewal of certificates", Operator.certificates)],
    "users": [Step("Change of users and roles", Operator.users)],
}
"""These stop no member, so they may run beside any other operation."""
OPERATIONS = {
    "restart_follower": [Step("Restart of a follower", Operator.restart_follower)],
    "restart_leader": [Step("Restart of the leader", Operator.restart_leader)],
    **ONLINE,
    "replace": [Step("Replacement with a plain `member add`", Operator.replace)],
    "replace_by_learner": [Step("Replacement with a learner", Operator.replace_by_learner)],
    "remove_follower": [Step("Removal of a running follower", Operator.remove_follower, 1), ADD],
    "remove_leader": [Step("Removal of the running leader", Operator.remove_leader, 1), ADD],
    "resize": [
        Step("Shrinking from three members to one", Operator.shrink, 2),
        Step("Growing from one member to three", Operator.add),
    ],
    "upgrade": [Step("Rolling rollback", Operator.rollback), UPGRADE],
}


def _beside(what: str, fault: unhealthy.Fault) -> list[Step]:
    run = partial(Operator.beside, fault=fault)
    return [
        Step(f"Restart of the leader beside {what}", partial(run, removes=False)),
        Step(f"Removal of the leader beside {what}", partial(run, removes=True), 1),
        Step("Adding a fifth member", Operator.add),
    ]


BESIDE_UNHEALTHY = {
    "frozen_member": _beside("a frozen member", unhealthy.frozen),
    "hung_applier": _beside("a hung applier", unhealthy.hung_applier),
    "lagging_member": _beside("a lagging member", unhealthy.lagging),
}
"""These run on five members of kvnode, so that the quorum doesn't need the unhealthy one."""
