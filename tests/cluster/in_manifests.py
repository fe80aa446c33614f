"""Starts three members the way common deployment tools start etcd (support/servers/manifests).

pytest does not collect this file. test_manifests runs each test in its own network namespace
(`netns`), so every machine has its own loopback and etcd's default ports are free. Each
test runs once with `etcd` and `etcdctl` linked to kvnode. It also runs with the real programs, to
prove that the manifest is correct.
"""

import os
import re
import shlex
import shutil
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.faults.netns import Net, run
from tests.support.servers.authority import Authority
from tests.support.servers.etcd import _is_ready as is_ready
from tests.support.servers.etcd import find
from tests.support.servers.manifests import (
    CHART_DOMAIN,
    CHART_PASSWORD,
    DEBIAN_UNIT,
    ETCD_UNIT,
    K3S_PKI,
    KUBEADM_PKI,
    KUBEADM_PROBES,
    OWN_PKI,
    Machine,
    Start,
    as_file,
    as_variables,
    certify,
    chart,
    k3s,
    kubeadm,
    owned,
    unit,
)
from tests.support.servers.process import Server
from tests.support.waiting import wait_until

SECONDS_MAX = 60.0


class Member(Server):
    """`etcd` on a machine."""

    name = "etcd"

    def __init__(self, site: Site, machine: Machine, start: Start) -> None:
        super().__init__([*site.on(machine), "etcd", *start.flags], is_ready, site.env | start.env)
        self.machine = machine


class Site:
    """Three machines, their CA, and the members that run on them."""

    def __init__(self, net: Net, folder: Path, programs: Mapping[str, Path]) -> None:
        self.net, self.folder, self.programs = net, folder, programs
        for name, path in programs.items():
            (folder / name).symlink_to(path)
        self.env = {"PATH": f"{folder}:{os.environ['PATH']}"}
        self.machines = [
            Machine(f"etcd-{at}", net.address(at), folder / f"m{at}") for at in range(3)
        ]
        self.ca = Authority(folder)
        self.client = self.ca.issue("client")
        self.running: dict[str, Member] = {}

    def on(self, machine: Machine) -> Sequence[str]:
        """Returns the prefix that runs a command on the machine."""
        return self.net.hosts[self.machines.index(machine)][1]

    def certify(self, folder: str, authorities: Sequence[str], *names: str, **files: str) -> None:
        """Writes certificate files for each machine. See manifests.certify."""
        for machine in self.machines:
            certify(self.ca, machine, folder, authorities, *names, **files)

    def start(self, machine: Machine, start: Start) -> Member:
        """Starts a member without waiting, since it is not ready until there is a quorum."""
        member = self.running[machine.name] = Member(self, machine, start)
        member.begin()
        return member

    def stop(self) -> None:
        """Stops all members in parallel."""
        with ThreadPoolExecutor(3) as pool:
            list(pool.map(Member.stop, self.running.values()))
        self.running.clear()

    def ctl(
        self, *words: str, machine: Machine | None = None, stdin: str = "", tries: bool = True
    ) -> str:
        """Runs etcdctl with the client certificate and returns its output.

        With `machine`, it connects to that machine's loopback. With `tries`, it retries on failure.
        """
        ends = time.monotonic() + SECONDS_MAX
        endpoints = ",".join(
            f"https://{machine.address}:2379"
            for machine in self.machines
            if machine.name in self.running
        )
        argv = [
            *(self.on(machine) if machine else ()),
            "etcdctl",
            f"--endpoints={'https://127.0.0.1:2379' if machine else endpoints}",
            f"--cacert={self.ca.root.cert}",
            f"--cert={self.client.cert}",
            f"--key={self.client.key}",
            "--command-timeout=10s",
            *words,
        ]
        while True:
            done = subprocess.run(
                argv,
                capture_output=True,
                text=True,
                input=stdin,
                env=os.environ | self.env,
                timeout=SECONDS_MAX,
            )
            if done.returncode == 0:
                return done.stdout
            assert tries and time.monotonic() < ends, f"{words}: {done.stdout}{done.stderr}"
            time.sleep(0.1)

    def check(self, *login: str) -> None:
        """Checks that all three members are voters in one cluster and serve reads."""

        def states() -> list[tuple[str, str]]:
            listed = [line.split(", ") for line in self.ctl("member", "list", *login).splitlines()]
            return [(status, learner) for _, status, *_, learner in listed]

        wait_until(lambda: states() == 3 * [("started", "false")], "three voters", SECONDS_MAX)
        self.ctl("put", "a", "1", *login)
        for machine in self.machines:
            endpoint = f"--endpoints=https://{machine.address}:2379"
            assert self.ctl("get", "a", "--print-value-only", endpoint, *login) == "1\n"


@pytest.fixture(scope="module")
def net() -> Net:
    return Net(3)


@pytest.fixture(params=["kvnode", "etcd"])
def site(request: pytest.FixtureRequest, net: Net, tmp_path: Path) -> Iterator[Site]:
    if request.param == "kvnode":
        kvnode = Path(sys.executable).with_name("kvnode")
        programs = dict.fromkeys(("etcd", "etcdctl"), kvnode)
    else:
        programs = {name: path for name in ("etcd", "etcdctl") if (path := find(name))}
    made = Site(net, tmp_path, programs)
    try:
        yield made
        made.stop()
    finally:
        for member in made.running.values():
            member.kill()


def join(site: Site, start: Callable[[Machine, Sequence[str]], Start]) -> None:
    """Bootstraps one member, then adds each of the others as a learner and promotes it."""
    first, *others = site.machines
    site.start(first, start(first, [first.peer]))
    members = [first.peer]
    for machine in others:
        url = f"https://{machine.address}:2380"
        added = site.ctl("member", "add", machine.name, "--learner", f"--peer-urls={url}")
        number = re.search(r"Member +([0-9a-f]+) added", added)
        assert number
        members.append(machine.peer)
        site.start(machine, start(machine, members))
        site.ctl("member", "promote", number[1])
        site.ctl("endpoint", "status", "--cluster")
    site.check()


def test_kubeadm(site: Site) -> None:
    """Members join as they do under kubeadm, and pass the kubelet's probes."""
    site.certify(KUBEADM_PKI, ["ca.crt"], "server", "peer")
    join(site, kubeadm)
    for machine in site.machines:
        for url in KUBEADM_PROBES:
            run(*site.on(machine), "curl", "-sSf", url)


def test_k3s(site: Site) -> None:
    """k3s keeps its config file in the data directory, and omits initial-* on later starts."""
    site.certify(K3S_PKI, ["server-ca.crt", "peer-ca.crt"], "server-client", "peer-server-client")
    join(site, k3s)
    again = site.running["etcd-2"]
    again.stop()
    file = Path(again.argv[-1])
    kept = [line for line in file.read_text().splitlines() if not line.startswith("initial-")]
    file.write_text("\n".join(kept))
    again.start()
    site.check()


def test_units(site: Site) -> None:
    """Starts etcd's unit with variables, and Debian's with an environment file or a config file.

    In each case, READY=1 must come from the process that systemd started.
    """
    site.certify(OWN_PKI, ["ca.pem"], "server", "peer", cert="{}.pem", key="{}-key.pem")
    members = [machine.peer for machine in site.machines]
    first, second, third = site.machines
    listening = {}

    def start(machine: Machine, start: Start) -> None:
        address = str(site.folder / f"notify-{machine.name}")
        sock = listening[machine.name] = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        sock.settimeout(SECONDS_MAX)
        sock.bind(address)
        site.start(machine, Start(start.flags, start.env | {"NOTIFY_SOCKET": address}))

    start(first, unit(ETCD_UNIT, first, as_variables(owned(first, members))))
    second_file = as_variables(owned(second, members)) + 'DAEMON_ARGS="-max-txn-ops 64"\n'
    start(second, unit(DEBIAN_UNIT, second, second_file))
    data = third.root / "var/lib/etcd"
    settings = {"name": third.name, "data-dir": str(data), **owned(third, members)}
    file = third.file("etc/etcd/etcd.conf.yml", as_file(settings))
    elsewhere = f'ETCD_NAME=another\nDAEMON_ARGS="--config-file={file}"\n'
    start(third, unit(DEBIAN_UNIT, third, elsewhere))
    for name, sock in listening.items():
        text = b""
        while text != b"READY=1":
            text, [(_, _, credentials)], *_ = sock.recvmsg(64, socket.CMSG_SPACE(12))
        assert struct.unpack("3i", credentials)[0] == site.running[name].pid
        sock.close()
    site.check()


@pytest.fixture
def names(site: Site) -> Iterator[None]:
    """Makes the chart's host names resolve."""
    text = "127.0.0.1 localhost\n"
    for machine in site.machines:
        text += f"{machine.address} {machine.name}.{CHART_DOMAIN} {machine.name} {CHART_DOMAIN}\n"
    (site.folder / "hosts").write_text(text)
    run("mount", "--bind", str(site.folder / "hosts"), "/etc/hosts")
    yield
    run("umount", "/etc/hosts")


@pytest.mark.usefixtures("names")
def test_chart(site: Site) -> None:
    """Follows the scripts in the chart's image.

    They create users while listening only on loopback, check whether a restarted pod is still a
    member, and add a pod again after it has lost its volume.
    """
    site.certify("opt/bitnami/etcd/certs/client", ["ca.crt"], "", cert="cert.pem", key="key.pem")
    key = site.folder / "jwt.pem"
    run("openssl", "genrsa", "-out", str(key), "2048")
    for machine in site.machines:
        token = machine.root / "opt/bitnami/etcd/certs/token/jwt-token.pem"
        token.parent.mkdir()
        token.write_bytes(key.read_bytes())

    starts = {machine: chart(machine, site.machines) for machine in site.machines}
    alone = {"ETCD_LISTEN_CLIENT_URLS": "https://127.0.0.1:2379"}
    for machine, start in starts.items():
        site.start(machine, Start(env=start.env | alone))
    first, *others = site.machines
    site.ctl("member", "list", machine=first)
    assert "Authentication Status: false" in site.ctl("auth", "status", machine=first)
    site.ctl(
        "user", "add", "root", "--interactive=false", machine=first, stdin=f"{CHART_PASSWORD}\n"
    )
    site.ctl("user", "grant-role", "root", "root", machine=first)
    site.ctl("auth", "enable", machine=first)
    for machine in others:
        wait_until(
            lambda machine=machine: (
                "Authentication Status: true" in site.ctl("auth", "status", machine=machine)
            ),
            "authentication",
        )
    # This is how the scripts find the processes to stop.
    found = run("pgrep", "-f", "^etcd").split()
    assert sorted(map(int, found)) == sorted(member.pid for member in site.running.values())
    site.stop()

    for machine, start in starts.items():
        site.start(machine, start)
    login = f"--user=root:{CHART_PASSWORD}"
    site.check(login)

    last = others[-1]
    site.running[last.name].stop()
    again = site.start(last, starts[last])
    again.wait_line("established TCP streaming connection with remote peer")
    again.stop()
    url = f"https://{last.name}.{CHART_DOMAIN}:2380"
    (listed,) = [line for line in site.ctl("member", "list", login).splitlines() if url in line]
    del site.running[last.name]
    site.ctl("member", "remove", listed.split(",")[0], login)
    removed = site.start(last, starts[last])
    removed.wait_line("the member has been permanently removed from the cluster")
    removed.stop()
    del site.running[last.name]
    data = Path(starts[last].env["ETCD_DATA_DIR"])
    shutil.rmtree(data)
    data.mkdir(mode=0o700)
    added = site.ctl("member", "add", last.name, f"--peer-urls={url}", login)
    variables = "".join(re.findall("^ETCD_.*\n", added, re.MULTILINE))
    (data / "new_member_envs").write_text(variables)
    env = dict(line.split("=", 1) for line in shlex.split(variables))
    site.start(last, Start(env=starts[last].env | env))
    site.check(login)
