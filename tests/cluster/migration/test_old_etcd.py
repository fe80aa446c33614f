"""Migrates a real etcd that is nearly full, has old clients, or was affected by old bugs."""

import random
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from urllib.request import Request, urlopen

import pytest

from kvnode.base.errors import CallerError, RequestError
from kvnode.base.limits import MIB
from kvnode.cli.main import run
from kvnode.client.client import Client
from kvnode.config.node_config import Config
from kvnode.etcd_files.data_directory import EtcdMember
from kvnode.server.offline.auto_migration import migrate_in_place
from tests.support.clients.users import FLAGS, Server
from tests.support.migration.installation import RELEASES
from tests.support.servers.etcd import Etcd, require
from tests.support.servers.migrating_cluster import MigratingCluster

pytestmark = pytest.mark.slow(seconds=30)

OLDEST = RELEASES["3.5"]


def put_through_v2(cluster: MigratingCluster) -> None:
    url = f"{cluster.machines[0].url}/v2/keys/service/leader"
    urlopen(Request(url, b"value=ann", method="PUT"), timeout=60).close()


def delete_at_the_quota(cluster: MigratingCluster) -> None:
    with pytest.raises(RequestError, match="space exceeded"):
        cluster.etcd.put("large", bytes(MIB))
    assert cluster.etcd.delete("before").deleted


@pytest.mark.parametrize("write", [put_through_v2, delete_at_the_quota])
def test_a_write_that_passes_the_fence_is_not_lost(
    tmp_path: Path, write: Callable[[MigratingCluster], None]
) -> None:
    flags = "--enable-v2", f"--quota-backend-bytes={MIB}"
    with MigratingCluster(tmp_path, 1, OLDEST, *flags) as cluster:
        (machine,) = cluster.machines
        cluster.follow()
        cluster.decide()
        write(cluster)
        machine.tend()
        assert "kvnode does not serve" in machine.migrator.outcome()[1]
        assert machine.status().verdict == "etcd"


def test_a_client_of_the_v2_api_blocks_the_migration(tmp_path: Path) -> None:
    with MigratingCluster(tmp_path, 1, OLDEST, "--enable-v2") as cluster:
        (machine,) = cluster.machines
        machine.etcd.kill()
        cluster.start_etcd()  # It publishes its name through that API.
        cluster.follow()
        assert "pass --yes" in machine.run("--finish")[1]
        put_through_v2(cluster)
        status, output = machine.run("--finish", "--yes")
        assert status and "/service/leader" in output


def test_keys_of_the_v2_api_are_dropped_only_on_request(tmp_path: Path) -> None:
    with MigratingCluster(tmp_path, 1, OLDEST, "--enable-v2") as cluster:
        (machine,) = cluster.machines
        put_through_v2(cluster)
        cluster.stop_writer()
        cluster.etcd.compact(cluster.etcd.put("key", "v").revision)  # etcd commits its database
        cluster.save_snapshot()
        machine.migrator.begin()
        status, output = machine.migrator.outcome()
        assert status == 1 and "/service/leader" in output
        machine.migrator.argv.append("--drop-v2-keys")
        cluster.follow()
        cluster.finish()
        cluster.check_moved()


@pytest.mark.parametrize("snapshot_count", [1, 1000], ids=["snap", "wal"])
def test_an_offline_migration_refuses_keys_of_the_v2_api(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], snapshot_count: int
) -> None:
    etcd = Etcd(tmp_path / "etcd", "--enable-v2", f"--snapshot-count={snapshot_count}")
    etcd.argv[0] = str(require(OLDEST))

    def migrate_after(*requests: str) -> int:
        with etcd:
            for request in *requests, *["PUT empty?dir=true", "DELETE empty?dir=true"] * 2:
                method, path = request.split()
                url = f"http://{etcd.address}/v2/keys/{path}"
                urlopen(Request(url, method=method), timeout=60).close()
        return run(words)

    words = ["migrate", f"--source-data-dir={tmp_path}/etcd", f"--data-dir={tmp_path}/new"]
    assert migrate_after("PUT a/b?value=1", "PUT c?value=", "POST queue?value=1") == 1
    assert "'/a/b', 3 in all" in capsys.readouterr().err and not (tmp_path / "new").exists()
    with closing(EtcdMember(f"{tmp_path}/etcd")) as source:
        (member,) = source.members.voters()
    with pytest.raises(CallerError, match="--drop-v2-keys"):
        migrate_in_place(Config(data_dir=f"{tmp_path}/etcd", name=member.name))
    assert run([*words[:2], f"--data-dir={tmp_path}/dropped", "--drop-v2-keys"]) == 0
    assert migrate_after("DELETE a/b", "DELETE queue?recursive=true") == 1
    assert "'/c', 1 in all" in capsys.readouterr().err
    assert migrate_after("DELETE c") == 0


def test_a_key_whose_lease_is_missing_is_migrated_too(tmp_path: Path) -> None:
    with MigratingCluster(tmp_path, 1) as cluster:
        (machine,) = cluster.machines
        cluster.stop_writer()
        cluster.etcd.put("orphan", "v", lease=cluster.etcd.grant(600).id)
        machine.etcd.stop()
        database = tmp_path / "n0/member/snap/db"
        database.write_bytes(database.read_bytes().replace(b"lease", b"leasf"))  # hides the bucket
        cluster.start_etcd()
        assert not cluster.etcd.leases().leases
        cluster.save_snapshot()
        cluster.follow()
        cluster.finish()
        cluster.check_moved()
        assert cluster.kvnode.get("orphan")


def log_in(cluster: MigratingCluster, name: str) -> Client:
    token = cluster.etcd.authenticate(name, "secret").token
    return Client(cluster.machines[0].url, 60, token=token)


def send_random_request(rng: random.Random, client: Client) -> None:
    key = rng.choice(["app/1", "app/2", "other/1", "other/2"])
    lease = rng.choice([-1, 1, 2, 3])
    access = rng.choice(["READ", "WRITE", "READWRITE"])
    requests = [
        lambda: client.put(key, "v", prev_kv=rng.random() < 0.5),
        lambda: client.put(key, "v", lease=lease),
        lambda: client.delete(key, prev_kv=rng.random() < 0.5),
        lambda: client.grant(600, id=lease),
        lambda: client.revoke(lease),
        lambda: client.compact(rng.randrange(1, 50)),
        lambda: client.role_grant_permission("app", access, key),
        lambda: client.role_revoke_permission("app", key),
    ]
    with suppress(RequestError):
        rng.choice(requests)()


@pytest.mark.parametrize("release", RELEASES)
def test_random_requests_with_outdated_tokens_have_the_same_effect(
    tmp_path: Path, release: str
) -> None:
    """A JWT keeps the auth revision of its login."""
    secret = tmp_path / "secret"
    secret.write_text("s" * 32)
    flags = "--bcrypt-cost=4", f"--auth-token=jwt,sign-method=HS256,priv-key={secret}"
    with MigratingCluster(tmp_path, 1, RELEASES[release], *flags) as cluster:
        (machine,) = cluster.machines
        cluster.stop_writer()
        for name in ("root", "app"):
            cluster.etcd.role_add(name)
            cluster.etcd.user_add(name, "secret")
            cluster.etcd.user_grant_role(name, name)
        cluster.etcd.role_grant_permission("app", "READWRITE", "app/", "app0")
        cluster.etcd.auth_enable()
        rng = random.Random(1)
        for _ in range(30):
            with log_in(cluster, "root") as root, log_in(cluster, "app") as app:
                for client in rng.choices([root, app, cluster.etcd], weights=[2, 2, 1], k=20):
                    send_random_request(rng, client)
        machine.migrator.argv.append("--user=root:secret")
        cluster.follow()
        machine.migrator.wait_line("Compared at")
        assert not machine.status().progress.difference


@pytest.mark.parametrize(("release", "has_auth"), [("3.5", True), ("3.5", False), ("3.7", True)])
def test_an_offline_migration_warns_of_the_newer_login_checks(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], release: str, has_auth: bool
) -> None:
    program = require(RELEASES[release])
    etcd = Etcd(tmp_path / "etcd", *FLAGS)
    etcd.argv[0] = str(program)
    with etcd:
        if release == "3.7":
            etcd.wait_line("updated storage version")
        if has_auth:
            Server(etcd.port).start_auth()
    assert run(["migrate", f"--source-data-dir={etcd.data_dir}", f"--data-dir={tmp_path}/new"]) == 0
    assert ("Patroni" in capsys.readouterr().err) == (release == "3.5" and has_auth)
