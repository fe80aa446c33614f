"""A node that could not serve blocks the migration. A later failure is recoverable."""

import re
import signal
from pathlib import Path

import pytest
from cryptography import x509

from kvnode.base.errors import KvnodeError
from kvnode.base.limits import MIB
from kvnode.cli.main import run
from kvnode.config.loader import load_config
from kvnode.live_migration import finisher, node_link
from kvnode.live_migration.directory import MigrationDirectory
from kvnode.live_migration.node_checks import check_node
from tests.support.migration.guide import FINISH
from tests.support.migration.installation import running_etcd
from tests.support.servers.authority import Authority, Certificate
from tests.support.servers.migrating_cluster import Machine, MigratingCluster
from tests.support.servers.node import Node
from tests.support.servers.node_storage import metric
from tests.support.servers.process import free_ports, send_signal
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow(seconds=30)

ONLY_CONTENT_COMMITMENT = x509.KeyUsage(False, True, *[False] * 7)


def files_of(prefix: str, certificate: Certificate) -> str:
    return f"--{prefix}cert-file={certificate.cert} --{prefix}key-file={certificate.key}"


def test_what_would_fail_after_the_decision_is_found_before_the_fence(tmp_path: Path) -> None:
    with running_etcd(tmp_path) as (site, operator):
        operator.run_shadow_phase()
        first, _, last = operator.machines
        directory = MigrationDirectory(first.adapt("/var/lib/kvnode"))
        settings = site.settings("n1") | {"initial-cluster-state": "existing"}

        def problem(flags: str = "") -> str:
            words = [*(f"--{name}={value}" for name, value in settings.items()), *flags.split()]
            config = load_config(words, {}).config
            try:
                check_node(config, directory)
            except (KvnodeError, OSError) as error:
                return str(error)
            return ""

        odd = site.authority.member("odd", more=[ONLY_CONTENT_COMMITMENT])
        distant = site.authority.member("distant", hosts=["10.9.9.9"])
        untrusted_ca = Authority(tmp_path, "strangers")
        plain_peer_url = settings["listen-peer-urls"].replace("https", "http")
        mistakes = {
            "--name=n2": "its --name",
            "--initial-cluster-state=new": "never bootstraps",
            "--force-new-cluster": "would remove",
            first.adapt("--wal-dir=/var/lib/etcd/member/wal"): "its --wal-dir",
            f"--listen-client-urls=https://127.0.0.1:{free_ports(1)[0]}": "etcd serves at",
            f"--listen-peer-urls={plain_peer_url}": "etcd serves at",
            "--listen-metrics-urls=http://192.0.2.1:2381": "an address of this machine",
            "--auth-token=jwt,sign-method=HS256,priv-key=/missing": "/missing",
            "--key-file=/missing": "/missing",
            files_of("", odd): "digitalSignature",
            files_of("peer-", odd): "digitalSignature",
            files_of("peer-", distant): "is not for 127.0.0.1",
            files_of("peer-client-", distant): "can't connect to n[23]",
            " ".join(
                untrusted_ca.peer_flags(untrusted_ca.member("alien"))
            ): "can't connect to n[23]",
            "--peer-cert-allowed-cn=other": "common name",
        }
        assert problem() == problem(f"--wal-dir={directory.node.wal}") == ""
        for flags, expected in mistakes.items():
            assert re.search(expected, problem(flags)), (flags, problem(flags))
        last.run("systemctl stop etcd")
        assert "can't connect to n3" in problem()
        last.run("systemctl start etcd; systemctl stop kvnode")
        first.wait_for("etcdctl endpoint health", "")

        with pytest.raises(AssertionError, match="n3 can't cut over: no node waits"):
            operator.on_one(FINISH)
        last.run("systemctl start kvnode")
        operator.wait_for_nodes()
        site.authority.member(more=[ONLY_CONTENT_COMMITMENT])  # replaces the members' files
        assert "digitalSignature" in node_link.ask_node(directory)
        site.authority.member()
        operator.finish()


def finish_here(machine: Machine) -> int:
    flags = f"--data-dir={machine.data_dir}", f"--endpoints={machine.url}"
    return run(["migrate", "--finish", "--yes", *flags])


def test_only_a_sound_node_of_the_same_version_allows_the_fence(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with MigratingCluster(tmp_path, 1) as cluster:
        (machine,) = cluster.machines
        directory = MigrationDirectory(str(machine.data_dir))
        machine.migrator.argv.append(f"--wal-dir={tmp_path}/log")
        machine.node.argv.append(f"--wal-dir={tmp_path}/n0/member/wal")
        cluster.follow()
        status, output = machine.run("--finish", "--yes")
        assert status == 1 and f"start it with --wal-dir={tmp_path}/log" in output
        assert not cluster.refused
        send_signal(machine.node.pid, signal.SIGTERM)
        assert machine.node.wait_end() == 0

        machine.node.argv.append(f"--wal-dir={tmp_path}/log")
        machine.start_node()
        monkeypatch.setattr(node_link, "__version__", "9")
        assert "but this is 9" in node_link.ask_node(directory)
        send_signal(machine.node.pid, signal.SIGSTOP)
        monkeypatch.setattr(node_link, "ANSWER_SECONDS", 0.1)
        assert "does not answer" in node_link.ask_node(directory)
        send_signal(machine.node.pid, signal.SIGCONT)
        cluster.finish()
        cluster.check_moved()


def test_only_the_first_start_after_the_cutover_does_not_wait_for_the_scrubber(
    tmp_path: Path,
) -> None:
    pause = tmp_path / "pause"
    pause.touch()

    def scrubbing_for(seconds: int) -> dict[str, str]:
        return {
            "KVNODE_TEST_SCRUB_PAUSE_FILE": str(pause),
            "KVNODE_TEST_SCRUB_START_SECONDS": str(seconds),
        }

    with MigratingCluster(tmp_path, 1) as cluster:
        (machine,) = cluster.machines
        node = machine.node
        node.port = machine.etcd.port  # which it takes over
        node.env |= scrubbing_for(3600)
        cluster.follow()
        cluster.finish()
        cluster.check_moved()
        assert metric(node, "kvnode_database_verified") == 0
        pause.unlink()
        wait_until(lambda: metric(node, "kvnode_database_verified") == 1)

        pause.touch()
        node.stop()
        node.env |= scrubbing_for(4)
        node.start()  # The directory still has the migrator's files.
        assert node.ready_seconds > 4

    restored = tmp_path / "restored"
    assert run(["snapshot", "restore", str(tmp_path / "snapshot"), f"--data-dir={restored}"]) == 0
    with Node(restored, env=scrubbing_for(4)) as other:
        assert other.ready_seconds > 4


def test_a_node_whose_quota_is_too_small_blocks_the_migration(tmp_path: Path) -> None:
    with MigratingCluster(tmp_path, 1) as cluster:
        (machine,) = cluster.machines
        for number in range(3):
            cluster.etcd.put(f"large/{number}", bytes(MIB))
        machine.node.argv.append(f"--quota-backend-bytes={2 * MIB}")
        cluster.follow()
        with pytest.raises(AssertionError, match="larger --quota-backend-bytes"):
            cluster.finish()
            cluster.check_moved()
        assert not cluster.refused
        machine.node.argv.append(f"--quota-backend-bytes={16 * MIB}")
        machine.start_node()
        cluster.finish()
        cluster.check_moved()


def test_finish_fails_until_kvnode_serves_on_all_machines(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(finisher, "SERVE_SECONDS", 0)
    with MigratingCluster(tmp_path) as cluster:
        first, _, last = cluster.machines
        cluster.follow()
        assert finish_here(first) == 7  # Nobody acts on the stop commands.
        assert "don't lift etcd's fence" in capfd.readouterr().err
        wait_until(lambda: all(machine.stop_file.exists() for machine in cluster.machines))
        last.node.kill()
        cluster.tend_until(lambda: first.node.ready_seconds)
        wait_until(lambda: finish_here(first) == 7 and "started on n2" in capfd.readouterr().err)
        last.start_node()
        cluster.finish()
        cluster.check_moved()
        first.node.kill()
        assert "may have taken writes" in first.run("--status")[1]


def test_kvnode_never_serves_once_etcd_is_back_in_service(tmp_path: Path) -> None:
    with MigratingCluster(tmp_path) as cluster:
        first, *others = cluster.machines
        cluster.follow()
        cluster.decide()
        for machine in others:
            machine.node.kill()
        cluster.tend_until(lambda: not any(each.migrator.running() for each in cluster.machines))
        wait_until(lambda: "A node runs. kvnode may begin" in first.run("--status")[1])
        first.node.kill()
        for machine in cluster.machines:
            assert "stopped here, and has stored no write" in machine.run("--status")[1]

        cluster.start_etcd()
        first.start_node()
        first.node.wait_line("etcd runs again")
        assert run(["migrate", "--unfence", "--yes", "--endpoints", first.url]) == 0
        cluster.wait_for_writes()
        first.node.wait_line("etcd may have newer data")
        for machine in cluster.machines:
            assert machine.run("--status")[1].startswith("undecided: etcd may have newer data")
        status, output = first.run("--finish", "--yes")
        assert status == 7 and "etcd may have newer data" in output
        first.etcd.kill()
        assert first.node.wait_end() == 2
        first.start_node()
        assert first.node.wait_end() == 2


def test_old_evidence_gives_kvnode_no_quorum_that_lacks_writes(tmp_path: Path) -> None:
    with MigratingCluster(tmp_path) as cluster:
        first, second, late = cluster.machines
        cluster.follow()
        cluster.decide()
        late.migrator.kill()
        late.stop_file.unlink()
        second.node.kill()
        cluster.tend_until(lambda: first.is_released() and second.is_released())
        cluster.share_evidence()

        second.etcd.begin()
        wait_until(lambda: run(["migrate", "--unfence", "--yes", "--endpoints", late.url]) == 0)
        cluster.wait_for_writes()
        late.migrator.restart()
        cluster.tend_until(lambda: not late.migrator.running())
        wait_until(lambda: late.etcd.running() or first.node.ready_seconds)
        cluster.stop_writer()
        cluster.check_writes(cluster.etcd if late.etcd.running() else cluster.kvnode)
        assert late.status().verdict == "undecided"
