"""The operations on a whole store, its members and its users."""

from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import Any

from bench.wide.comparison import WrongAnswerError
from bench.wide.dataset import PAGE, Dataset
from bench.wide.server.connection import Connection, RefusedError, Step, next_message, rpc_named
from bench.wide.server.operation import (
    ONE_AND_MANY,
    Operation,
    has_header,
    in_turn,
    repeated,
    under,
)
from bench.wide.store import PASSWORD, USER
from tests.support.servers.process import free_ports

SERVING = 1


def maintenance(data: Dataset) -> Iterator[Operation]:
    async def snapshot(client: Connection) -> Step:
        async def step() -> None:
            stream = await client.stream("Maintenance/Snapshot")
            received = 0
            while message := await stream.receive():
                received += len(message)
            stream.close()
            if received < data.list_keys * len(data.value):
                raise WrongAnswerError(f"a snapshot has only {received:,} bytes")

        return step

    async def health_watch(client: Connection) -> Step:
        async def step() -> None:
            stream = await client.stream("Health/Watch")
            client.check_later(rpc_named("Health/Watch"), await next_message(stream), is_serving)
            stream.close()

        return step

    def is_serving(response: Any) -> bool:
        return bool(response.status == SERVING)

    often = partial(repeated, clients=ONE_AND_MANY)
    yield often("status", "Maintenance/Status", {}, lambda r: r.leader and r.dbSize)
    yield often("alarms", "Maintenance/Alarm", {}, lambda r: has_header(r) and not r.alarms)
    yield often("health check", "Health/Check", {}, is_serving)
    yield repeated("health list", "Health/List", {}, lambda r: is_serving(r.statuses[""]))
    yield Operation("health watch", ("Health/Watch",), health_watch)
    yield repeated("hash", "Maintenance/Hash", {}, lambda r: r.hash)
    yield repeated("hash of the keys", "Maintenance/HashKV", {}, lambda r: r.hash)
    yield Operation("snapshot", ("Maintenance/Snapshot",), snapshot)
    yield repeated("defragmentation", "Maintenance/Defragment", {}, lambda _: True)
    downgrade = {"action": "VALIDATE", "version": "3.6.0"}
    yield repeated("downgrade check", "Maintenance/Downgrade", downgrade, lambda r: r.version)


def extensions(_: Dataset) -> Iterator[Operation]:
    """etcd has none of these."""
    for version in ("v1", "v1alpha"):
        rpc = f"{version}.ServerReflection/ServerReflectionInfo"
        request = {"list_services": "*"}
        yield repeated(
            f"reflection {version}", rpc, request, lambda r: r.list_services_response.service
        )
    yield repeated("revision at a time", "History/RevisionAt", {"now": True}, lambda r: r.revision)
    yield repeated("record of a backup", "Backups/Record", {}, has_header, writes=True)
    yield repeated("upgrade status", "Upgrade/Status", {}, lambda r: r.members)
    yield repeated("finished upgrade", "Upgrade/Finish", {}, lambda r: r.format_in_force)
    yield repeated("load report", "Load/Report", {}, lambda r: r.members)
    yield repeated("lifting of a limit", "Load/Limit", {"user": "nobody"}, lambda r: r.members)
    yield repeated("end of sessions", "Sessions/End", {"user": USER}, has_header, writes=True)


def members(_: Dataset) -> Iterator[Operation]:
    """`make bench-planned` measures changes in which other members take part."""

    async def learner(client: Connection) -> Step:
        async def step() -> None:
            # etcd refuses the URL of a member that was removed in the same second.
            urls = [f"{scheme}://127.0.0.1:{port}" for port in free_ports(2)]
            added = await client.ask("Cluster/MemberAdd", peerURLs=urls[:1], isLearner=True)
            member = added.member.ID
            await client.ask("Cluster/MemberUpdate", ID=member, peerURLs=urls[1:])
            with suppress(RefusedError):
                await client.ask("Cluster/MemberPromote", ID=member)
                raise WrongAnswerError("a learner that never started was promoted")
            await client.ask("Cluster/MemberRemove", ID=member)

        scheme = "https" if client.store.is_secure else "http"
        return step

    async def keep_leader(client: Connection) -> Step:
        leader = (await client.ask("Maintenance/Status")).leader
        return await client.prepare("Maintenance/MoveLeader", lambda _: True, targetID=leader)

    changes = tuple(f"Cluster/Member{verb}" for verb in ("Add", "Update", "Promote", "Remove"))
    yield repeated("members", "Cluster/MemberList", {}, lambda r: r.members, clients=ONE_AND_MANY)
    yield Operation("add, update and remove a learner", changes, learner, writes=True)
    yield Operation("transfer to the leader", ("Maintenance/MoveLeader",), keep_leader)


def users(_: Dataset) -> Iterator[Operation]:
    def cycle(name: str, requests: dict[str, dict[str, Any]]) -> Operation:
        async def start(client: Connection) -> Step:
            steps = [
                await client.prepare(rpc, has_header, **fields) for rpc, fields in requests.items()
            ]
            return in_turn(*steps)

        return Operation(name, tuple(requests), start, writes=True)

    login = {"name": USER, "password": PASSWORD}
    yield repeated("auth status", "Auth/AuthStatus", {}, lambda r: r.authRevision)
    yield repeated("user", "Auth/UserGet", {"name": USER}, lambda r: r.roles == ["root"])
    yield repeated("users", "Auth/UserList", {}, lambda r: USER in r.users)
    yield repeated("role", "Auth/RoleGet", {"role": "root"}, has_header)
    yield repeated("roles", "Auth/RoleList", {}, lambda r: "root" in r.roles)
    yield cycle(
        "add, change and delete a role",
        {
            "Auth/RoleAdd": {"name": "reader"},
            "Auth/RoleGrantPermission": {"name": "reader", "perm": under(PAGE)},
            "Auth/RoleRevokePermission": {"role": "reader", **under(PAGE)},
            "Auth/RoleDelete": {"role": "reader"},
        },
    )
    yield cycle(
        "add, change and delete a user",
        {
            "Auth/UserAdd": {"name": "guest", "password": PASSWORD},
            "Auth/UserChangePassword": {"name": "guest", "password": PASSWORD},
            "Auth/UserGrantRole": {"user": "guest", "role": "root"},
            "Auth/UserRevokeRole": {"name": "guest", "role": "root"},
            "Auth/UserDelete": {"name": "guest"},
        },
    )
    yield repeated("repeated login", "Auth/Authenticate", login, lambda r: r.token, auth=True)
    # A real switch would end the login of the client that repeats it.
    yield repeated("auth stays on", "Auth/AuthEnable", {}, has_header, auth=True, writes=True)
    yield repeated("auth stays off", "Auth/AuthDisable", {}, has_header, auth=False, writes=True)
