"""Tests the server log's lines for slow or refused requests, and for audited changes."""

import base64
import json
import logging
import re
import signal
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

import kvnode
from kvnode.base.codes import Kind
from kvnode.base.errors import RequestError, UnavailableError
from kvnode.base.wire import protos
from kvnode.client.credentials import Credentials
from kvnode.server.log_outputs import TextFormatter
from tests.faults.disk.disk_faults import why_not
from tests.support.clients.commands import KVNODE
from tests.support.clients.http_requests import ask
from tests.support.clients.users import FLAGS, Server
from tests.support.servers.authority import Authority
from tests.support.servers.cluster import Cluster, serving
from tests.support.servers.node import Node
from tests.support.servers.node_log import REFUSED, SLOW, Log
from tests.support.servers.process import free_ports
from tests.support.waiting import wait_until

EVERYTHING_IS_SLOW = "--warning-unary-request-duration=1ns"
PUT, RANGE = "/etcdserverpb.KV/Put", "/etcdserverpb.KV/Range"


def seconds(line: dict[str, Any], field: str) -> float:
    return float(line[field].removesuffix("s"))


def test_every_protocol_names_client_keys_and_sizes(tmp_path: Path) -> None:
    ca, (port,) = Authority(tmp_path), free_ports(1)
    own, web = ca.server(), ca.issue("web")
    node = Node(
        tmp_path / "data",
        EVERYTHING_IS_SLOW,
        "--bcrypt-cost=4",
        f"--cert-file={own.cert}",
        f"--key-file={own.key}",
        f"--trusted-ca-file={ca.root.cert}",
        "--client-cert-auth",
    )
    node.argv += ["--listen-client-urls", f"http://{node.address},https://127.0.0.1:{port}"]
    log, value = Log(node), "top-secret" * 100
    files = Credentials(cacert=str(ca.root.cert), cert=str(web.cert), key=str(web.key))
    with node:
        with kvnode.Client(f"https://localhost:{port}", 20, credentials=files) as client:
            client.put("signed", value)
            client.user_add("root", "r")
            client.user_grant_role("root", "root")
            body = {"key": "anNvbg==", "value": base64.b64encode(value.encode()).decode()}
            assert ask(node.port, "POST", "/v3/kv/put", json.dumps(body).encode())[0] == 200
            client.auth_enable()
        for door, url in (("grpc", f"http://{node.address}"), ("native", node.endpoint)):
            with kvnode.Client(url, 20, user="root", password="r") as client:
                client.put(f"{door}/a", value)
                client.get(f"{door}/a")
                client.range(f"{door}/", prefix=True)
                client.txn(kvnode.value(f"{door}/a") == value, then=[kvnode.get(f"{door}/txn")])
                client.role_add(door)

        for door in ("grpc", "native"):
            put = log.wait(SLOW, method=PUT, key=f"{door}/a", user="root", code="OK")
            assert put["request-bytes"] > 1000 > put["response-bytes"] > 0
            stages = [seconds(put, stage) for stage in ("waiting", "committing", "applying")]
            assert sum(stages) == pytest.approx(seconds(put, "time spent")) and min(stages) >= 0
            for read in (
                log.wait(SLOW, method=RANGE, key=f"{door}/a"),
                log.wait(SLOW, key=f"{door}/", range_end=f"{door}0"),
                log.wait(SLOW, key=f"{door}/txn", parts=2),
            ):
                assert (read["user"], read["remote"]) == ("root", put["remote"])
                assert read["response-bytes"] > (0 if "parts" in read else 1000)
        role_add = {"method": "/etcdserverpb.Auth/RoleAdd", "user": "root"}
        wait_until(lambda: len(log.lines(SLOW, **role_add)) >= 2, "both lines")
        log.wait(SLOW, key="json")
        log.wait(SLOW, key="signed", certificate="web")
        log.wait("added a user", author="web", author_kind="certificate")
    assert all(line["remote"].startswith("127.0.0.1:") for line in log.lines(SLOW))
    assert all("stage" in line for line in log.lines(SLOW, method=PUT))  # no second, plain line
    assert "top-secret" not in log.path.read_text()


@contextmanager
def stopped(node: Node, role: str) -> Iterator[None]:
    node.signal_processes(signal.SIGSTOP, role)
    try:
        yield
    finally:
        node.signal_processes(signal.SIGCONT, role)


def test_the_stage_follows_the_stopped_process(tmp_path: Path) -> None:
    node, stuck = Node(tmp_path / "data"), "nothing was acknowledged"
    log = Log(node)
    with node, kvnode.Client(f"http://{node.address}", 60) as client, ThreadPoolExecutor() as pool:
        for role, stage, other in (
            ("consensus", "committing", "applying"),
            ("applier", "applying", "committing"),
        ):
            wait_until(
                lambda: (
                    log.path.read_text().count(stuck)
                    == len(log.lines("writes are acknowledged again"))
                ),
                "a quiet node",
            )
            client.put("before", "")
            node.tail.clear()
            with stopped(node, role):
                put = pool.submit(client.put, role, "")
                node.wait_line(stuck)
            put.result()
            line = log.wait(SLOW, key=role)
            assert seconds(line, stage) > seconds(line, other), line


@contextmanager
def slow_syncs(node: Node) -> Iterator[None]:
    """Each write and each fsync of the WAL takes half a second longer."""
    pid, calls = node.process_ids()["consensus"], "fdatasync,fsync,pwrite64,pwritev,pwritev2"
    with subprocess.Popen(
        [
            "strace",
            "-f",
            "-qq",
            "-o/dev/null",
            f"-p{pid}",
            f"-etrace={calls}",
            f"-einject={calls}:delay_exit=500000",
        ]
    ) as strace:
        try:
            wait_until(
                lambda: (
                    not any(
                        "TracerPid:\t0\n" in task.read_text()
                        for task in Path(f"/proc/{pid}/task").glob("*/status")
                    )
                ),
                "strace",
            )
            yield
        finally:
            strace.terminate()


@pytest.mark.slow(seconds=25)
@pytest.mark.skipif(bool(why_not("strace")), reason=why_not("strace"))
def test_a_slow_disk_and_a_slow_applier(tmp_path: Path) -> None:
    node = Node(tmp_path / "data")
    log = Log(node)

    def stages(key: str) -> set[str]:
        """A native client may resend its request, and each copy gets a line."""
        wait_until(lambda: bool(log.lines(SLOW, key=key)), key)
        return {line["stage"] for line in log.lines(SLOW, key=key)}

    with (
        node,
        kvnode.Client(f"http://{node.address}", 60) as grpc,
        kvnode.Client(node.endpoint, 60) as native,
        ThreadPoolExecutor() as pool,
    ):
        for door, client in (("grpc", grpc), ("native", native)):
            client.put("before", "")
            with slow_syncs(node):
                client.put(f"{door}/disk", "")
            assert stages(f"{door}/disk") == {"committing"}
            with stopped(node, "applier"):
                calls: list[Any] = [pool.submit(client.put, f"{door}/applier", "")]
                wait_until(
                    lambda: (now := grpc.status()).raft_index > now.raft_applied_index, "the commit"
                )
                calls.append(pool.submit(client.get, f"{door}/read"))
                with (
                    kvnode.Client(f"http://{node.address}", 1.5) as impatient,
                    pytest.raises(UnavailableError),
                ):
                    impatient.get(f"{door}/given-up")
            for call, key in zip(calls, ("applier", "read"), strict=True):
                call.result()
                assert stages(f"{door}/{key}") == {"applying"}
            assert log.wait(SLOW, key=f"{door}/given-up", code="CANCELLED")["stage"] == "applying"
        assert any("remote" in line and "key" not in line for line in log.lines(SLOW, method=RANGE))


def test_changes_of_users_roles_and_history(tmp_path: Path) -> None:
    node = Node(tmp_path / "data", "--bcrypt-cost=4")
    log, hostile = Log(node), "a\n\x1b[2J author=root"
    with node:
        with kvnode.Client(f"http://{node.address}", 20) as client:
            for name in ("root", "ann"):
                client.user_add(name, "first-secret")
                client.user_grant_role(name, "root")
            client.auth_enable()
        with kvnode.Client(node.endpoint, 20, user="ann", password="first-secret") as client:
            client.role_add(hostile)
            client.role_grant_permission(hostile, "WRITE", "/a/", prefix=True)
            client.user_grant_role("root", hostile)
            client.user_revoke_role("root", hostile)
            client.role_revoke_permission(hostile, "/a/", prefix=True)
            client.role_delete(hostile)
            client.compact(client.put("a", "").revision)
            with pytest.raises(RequestError):
                client.user_delete("nobody")
            client.user_change_password("root", "second-secret")
            client.user_delete("ann")
        with kvnode.Client(
            f"http://{node.address}", 20, user="root", password="second-secret"
        ) as client:
            client.auth_disable()
        log.wait("disabled authentication", author="root", author_kind="user", via="127.0.0.1")

    log.wait("added a user", user_name="ann", author="127.0.0.1", author_kind="unverified address")
    log.wait("enabled authentication", author="127.0.0.1")
    by_ann = {"author": "ann", "author_kind": "user", "via": "127.0.0.1"}
    role = {"role_name": "a\\n\\x1b[2J author=root", **by_ann}
    log.wait("created a role", **role)
    log.wait(
        "granted a permission to a role", permission="WRITE", key="/a/", range_end="/a0", **role
    )
    log.wait("granted a role to a user", user_name="root", **role)
    log.wait("revoked a role from a user", user_name="root", **role)
    log.wait("revoked a permission from a role", key="/a/", range_end="/a0", **role)
    log.wait("deleted a role", **role)
    log.wait("compacted the history", revision=2, **by_ann)
    log.wait("changed a password of a user", user_name="root", **by_ann)
    assert log.wait("deleted a user", **by_ann)["user-name"] == "ann"
    text = log.path.read_text()
    assert not any(word in text for word in ("-secret", "$2a$", "$2b$", "JDJ"))  # or a hash


def test_a_text_log_says_ready_once(tmp_path: Path) -> None:
    with Node(tmp_path / "data", "--log-format=console", "--log-level=info") as node:
        pass
    assert re.findall(r"\bready\b.*", "\n".join(node.tail)) == ["ready to serve client requests"]


def test_a_text_log_separates_a_list_by_commas() -> None:
    record = logging.makeLogRecord({"msg": "m", "levelname": "", "fields": {"urls": ["a", "b"]}})
    assert TextFormatter().format(record).endswith("m urls=a,b")


def test_a_field_cannot_forge_another_in_a_text_log() -> None:
    record = logging.makeLogRecord({"msg": "m", "levelname": "", "fields": {"key": "a user=root"}})
    assert TextFormatter().format(record).endswith('m key="a user=root"')


def test_changes_of_members(tmp_path: Path) -> None:
    node = Node(
        tmp_path / "data",
        f"--listen-peer-urls=http://127.0.0.1:{free_ports(1)[0]}",
        "--auto-compaction-retention=100ms",
    )
    log = Log(node)
    with node, kvnode.Client(node.endpoint, 20) as client:
        client.put("a", "")
        member = client.member_add(["http://127.0.0.1:1"], learner=True).member.id
        client.member_update(member, ["http://127.0.0.1:2"])
        client.member_remove(member)
        fields = {"member": f"{member:x}", "author": "127.0.0.1"}
        log.wait("added member", peer_urls="http://127.0.0.1:1", learner=True, **fields)
        log.wait("updated member", peer_urls="http://127.0.0.1:2", **fields)
        log.wait("removed member", **fields)
        log.wait("compacted the history", revision=2, author_kind="automatic")
    assert len(log.lines("added member") + log.lines("updated member")) == 2


@pytest.mark.slow(seconds=25)
def test_every_member_logs_the_author(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 3, "--bcrypt-cost=4")
    logs = [Log(node) for node in cluster.nodes]
    with serving(cluster):
        url = f"http://{cluster.followers()[0].address}"
        with kvnode.Client(url, 20) as client:
            client.user_add("root", "r")
            client.user_grant_role("root", "root")
            client.auth_enable()
        with kvnode.Client(url, 20, user="root", password="r") as client:
            for name, learner in (("asked", True), ("automatic", False)):
                new = cluster.new_node(name)
                member = client.member_add([new.peer_url], learner=learner).member.id
                new.start()
                if learner:
                    wait_until(lambda id=member: promote(client, id), "the promotion")
                for log in logs:
                    log.wait("added member", member=f"{member:x}", author="root")
                    log.wait(
                        "promoted member",
                        member=f"{member:x}",
                        author="root" if learner else "kvnode",
                    )
            client.auth_disable()
        for log in logs:
            log.wait("disabled authentication", author="root")


def promote(client: kvnode.Client, member: int) -> bool:
    try:
        return bool(client.member_promote(member))
    except RequestError:
        return False


def metric(node: Node, series: str) -> float:
    lines = ask(node.port, "GET", "/metrics")[1].decode().splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith(series))


@pytest.mark.slow
@pytest.mark.parametrize("level", ["info", "debug"])
@pytest.mark.parametrize("door", ["grpc", "native"])
def test_the_log_says_who_was_refused(tmp_path: Path, door: str, level: str) -> None:
    node = Node(tmp_path / "data", "--bcrypt-cost=4", f"--log-level={level}")
    log = Log(node)
    with node:
        url = node.endpoint if door == "native" else f"http://{node.address}"
        with kvnode.Client(url, 20) as client:
            for name in ("root", "ann"):
                client.user_add(name, "top-secret")
            client.user_grant_role("root", "root")
            client.put("open", "top-secret")
            client.get("open")
            client.auth_enable()
        for name in ("ann", "top-secret-name"):
            with (
                pytest.raises(RequestError),
                kvnode.Client(url, 20, user=name, password="top-secret?", name="cart") as client,
            ):
                client.get("k")
        with kvnode.Client(url, 20, user="ann", password="top-secret") as client:
            client.grant(60)
            for refused in (
                lambda: client.put("put\n", "top-secret"),
                lambda: client.get("get"),
                lambda: client.txn(then=[kvnode.get("txn")]),
                lambda: client.txn(then=[kvnode.get("many")] * 200),
                lambda: next(iter(client.watch("watch"))),
                lambda: client.user_add("bo", "top-secret"),
            ):
                with pytest.raises(RequestError):
                    refused()
        ask(node.port, "POST", "/v3/kv/deleterange", b'{"key": "eA=="}')
    for key in ("put\\n", "get", "txn", "watch"):
        assert log.lines(REFUSED, user="ann", key=key, code="PERMISSION_DENIED")
    assert log.lines(REFUSED, user="ann", key="many", code="TOO_MANY_OPS")
    assert log.lines(REFUSED, user="ann", method="/etcdserverpb.Auth/UserAdd")
    assert log.lines(REFUSED, user="ann", code="AUTH_FAILED", client_name="cart")
    assert log.lines(REFUSED, reason="no such user")
    assert log.lines(REFUSED, code="USER_EMPTY", method="/etcdserverpb.KV/DeleteRange")
    assert all("key" in line for line in log.lines(REFUSED, method=PUT))  # no second, plain line
    assert all(line["remote"].startswith("127.0.0.1:") for line in log.lines(REFUSED))
    answered = {
        line["method"].split("/")[-1] for line in log.lines("answered a request", code="OK")
    }
    assert (
        answered >= {"Put", "Range", "LeaseGrant", "UserAdd"} if level == "debug" else not answered
    )
    assert "top-secret" not in log.path.read_text()


@pytest.mark.slow
def test_metrics_cover_the_native_port_and_the_size_limit(tmp_path: Path) -> None:
    node = Node(tmp_path / "data")
    log, handled = Log(node), 'kvnode_native_handled_total{grpc_code="%s",grpc_method="%s"'
    with node:
        with kvnode.Client(node.endpoint, 20) as client:
            client.put("k", bytes(500_000))
            for _ in range(3):
                client.get("k")
            client.leases()
            with pytest.raises(RequestError):
                client.revoke(7)
            wait_until(lambda: metric(node, "kvnode_native_connections") == 1, "one client")
        wait_until(lambda: metric(node, "kvnode_native_connections") == 0, "no client")
        assert metric(node, handled % ("OK", "Range")) >= 3
        for labels in (("OK", "Put"), ("OK", "LeaseLeases"), ("NotFound", "LeaseRevoke")):
            assert metric(node, handled % labels)
        assert metric(node, "kvnode_native_received_bytes_total") > 500_000
        assert metric(node, "kvnode_native_sent_bytes_total") > 1_500_000
        with kvnode.Client(f"http://{node.address}", 20) as client:
            for size in (1_600_000, 3_000_000):  # gRPC itself refuses the second
                with pytest.raises(RequestError):
                    client.put("k", bytes(size))
        assert metric(node, 'kvnode_limits_reached_total{limit="request_size"}') == 2
    assert len(log.lines(REFUSED, code="REQUEST_TOO_LARGE")) == 2
    assert "raise --max-request-bytes" in log.path.read_text()


@pytest.mark.slow(seconds=10)
@pytest.mark.parametrize("door", ["grpc", "native"])
def test_the_log_says_who_asked_for_maintenance(tmp_path: Path, door: str) -> None:
    node = Node(tmp_path / "data", *FLAGS)
    log = Log(node)
    with node:
        url = node.endpoint if door == "native" else f"http://{node.address}"
        Server(node.port).start_auth()
        ask(
            node.port, "POST", "/v3/maintenance/snapshot", b"{}"
        )  # not logged for an unauthenticated client
        save = "snapshot", "save", str(tmp_path / "saved"), f"--endpoints={url}", "--user=root:pw"
        subprocess.run([*KVNODE, *save], check=True, timeout=60)
        with kvnode.Client(url, 60, user="root", password="pw", name="night job") as root:
            root.defragment()
            leader = root.status().leader
            root.move_leader(leader)
            for rate in (5, 0):
                limit = protos.LimitRequest.encode(user="a\n", rate=rate, duration_ms=90_000)
                root.call(Kind.LOAD_LIMIT, limit)
    lines = [
        log.wait("a client asked for a snapshot"),
        log.wait("a client asked for a defragmentation", client_name="night job"),
        log.wait("a client asked to transfer leadership", to=f"{leader:x}"),
        log.wait("a client asked to set a rate limit", limited_user="a\\n", rate=5, seconds=90),
        log.wait("a client asked to lift a rate limit", limited_user="a\\n"),
    ]
    assert all(line["user"] == "root" and line["remote"].startswith("127.0.0.1:") for line in lines)
