"""An isolated network for a cluster, with one namespace per member and a bridge between them.

tests/cluster uses it to inject real network faults. `inside` runs a test in new network, mount and
PID namespaces (unshare). The bridge and all processes are isolated there, and they disappear
however the test ends. Within it, `Net` gives each member a namespace and an address, and drops or
throttles traffic with iptables. `Net.shape` limits the bandwidth and adds a delay, and
tests/support/faults/name_server adds DNS.

Any test that starts a `Cluster` can run on slow links: pass a `speed` to `inside`.

The test and its clients are attached to the bridge. They can reach even a partitioned member,
unless `hide` was called for it.

Invariants:
  1. All rules are in a dedicated chain in the receiver's namespace, which `restore` flushes.
  2. A cut is one-way: packets from `sender` are dropped before `receiver` sees them.
"""

import ast
import fcntl
import functools
import json
import os
import re
import struct
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.faults.disk.disk_faults import why_not
from tests.support.faults.switch import Speed
from tests.support.paths import ROOT

HUB = "10.99.0.254"
CHAIN = "FAULT"
INSIDE = "KVNODE_INSIDE_NETNS"
SPEED = "KVNODE_NETNS_SPEED"
FAST = Speed(100_000)
TUNSETIFF, _TUN_WITHOUT_HEADER = 0x400454CA, 0x1001
_SETUP = 'mkdir -p /run/netns && mount -t tmpfs tmpfs /run/netns && exec "$@"'
UNSHARE = (
    "unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc",
    "sh", "-c", _SETUP, "sh",
)  # fmt: skip
"""Runs the command that follows it in new namespaces."""


def missing() -> str:
    """Returns why this machine cannot run these tests, or an empty string if it can."""
    if reason := why_not("ip", "iptables", "unshare"):
        return reason + " (as root: apt-get install iproute2 iptables)"
    done = subprocess.run(
        ["unshare", "--net", "--mount", "iptables", "-w", "-A", "INPUT", "-m", "statistic",
         "--mode", "random", "--probability", "0.3", "-j", "DROP"],
        capture_output=True, text=True,
    )  # fmt: skip
    return f"iptables: {done.stderr.strip()}" if done.returncode else ""


def names_in(file: Path) -> list[str]:
    """Returns the names of a file's tests, without importing it."""
    return [
        node.name
        for node in ast.parse(file.read_text()).body
        if isinstance(node, ast.FunctionDef) and node.name.startswith("test_")
    ]


def inside(file: Path, name: str, seconds: int = 600, speed: Speed | None = None) -> str:
    """Runs one test in an isolated network. Returns its output or raises AssertionError.

    If that test is skipped, so is the caller.
    With a `speed`, the test's clusters run on `shared_net`, and all links have that speed.
    """
    words = [
        *UNSHARE, sys.executable, "-m", "pytest", "-q", "-s", "-rs", "--timeout", str(seconds),
        f"{file.relative_to(ROOT)}::{name}",
    ]  # fmt: skip
    done = subprocess.run(
        words,
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=seconds + 30,
        env=os.environ | {INSIDE: "1", "no_proxy": "*"} | ({SPEED: str(speed)} if speed else {}),
    )
    assert done.returncode == 0, f"{done.stdout}\n{done.stderr}"
    if skipped := re.search(r"^SKIPPED .*?: (.*)", done.stdout, re.MULTILINE):
        pytest.skip(skipped[1])
    return done.stdout


def run(*words: str) -> str:
    """Runs a command. Returns its standard output or raises AssertionError."""
    done = subprocess.run(words, capture_output=True, text=True)
    assert done.returncode == 0, f"{' '.join(words)}: {done.stderr}"
    return done.stdout


class Net:
    """The bridge and `count` members' namespaces, in a network that `inside` created."""

    def __init__(self, count: int) -> None:
        assert os.environ.get(INSIDE), "this test must be run through netns.inside"
        self.count = count
        self.faults = 0
        self._devices: dict[str, int] = {}
        self._switch: subprocess.Popen[bytes] | None = None
        run("ip", "link", "set", "lo", "up")
        run("ip", "link", "add", "hub", "type", "bridge")
        run("ip", "addr", "add", f"{HUB}/24", "dev", "hub")
        run("ip", "link", "set", "hub", "up")
        for member in range(count):
            space, near, far = f"m{member}", f"hub{member}", "eth0"
            run("ip", "netns", "add", space)
            run("ip", "link", "add", near, "type", "veth", "peer", "name", far, "netns", space)
            run("ip", "link", "set", near, "master", "hub", "up")
            self._in(member, "ip", "addr", "add", f"{self.address(member)}/24", "dev", far)
            self._in(member, "ip", "link", "set", far, "up")
            self._in(member, "ip", "link", "set", "lo", "up")
            self._in(member, "iptables", "-w", "-N", CHAIN)
            self._in(member, "iptables", "-w", "-I", "INPUT", "-j", CHAIN)

    @staticmethod
    def address(member: int) -> str:
        return f"10.99.0.{member + 1}"

    @property
    def hosts(self) -> list[tuple[str, Sequence[str]]]:
        """The address and command prefix of each member, for `Cluster`."""
        return [(self.address(m), ("ip", "netns", "exec", f"m{m}")) for m in range(self.count)]

    def _in(self, member: int, *words: str) -> None:
        run("ip", "netns", "exec", f"m{member}", *words)

    def _rule(self, member: int, *words: str) -> None:
        self._in(member, "iptables", "-w", "-A", CHAIN, *words)

    def cut(self, sender: int, receiver: int) -> None:
        """Drops all packets from `sender` to `receiver`, in that direction only."""
        self.faults += 1
        self._rule(receiver, "-s", self.address(sender), "-j", "DROP")

    def partition(self, left: Sequence[int], right: Sequence[int]) -> None:
        """Partitions the two groups from each other."""
        for member in left:
            for other in right:
                self.cut(member, other)
                self.cut(other, member)

    def drop_large(self, sender: int, receiver: int) -> None:
        """Drops the full-sized packets in one direction without an ICMP error, like a wrong MTU."""
        self.faults += 1
        large = "-m", "length", "--length", "1401:65535"
        self._rule(receiver, "-s", self.address(sender), *large, "-j", "DROP")

    def close_port(self, member: int, port: int) -> None:
        """Drops the packets to a member's port, like a firewall. The member can still dial out."""
        self.faults += 1
        self._rule(member, "-p", "tcp", "--dport", str(port), "-j", "DROP")

    def hide(self, member: int) -> None:
        """Makes a member unreachable for clients."""
        self.faults += 1
        self._rule(member, "-s", HUB, "-j", "DROP")

    def lose(self, share: float) -> None:
        """Drops this fraction of all packets between members."""
        for receiver in range(self.count):
            self.faults += 1
            for sender in range(self.count):
                if sender != receiver:
                    self._rule(
                        receiver,
                        "-s",
                        self.address(sender),
                        "-m",
                        "statistic",
                        "--mode",
                        "random",
                        "--probability",
                        str(share),
                        "-j",
                        "DROP",
                    )

    def slow(self, member: int, packets_per_second: int) -> None:
        """Limits the rate of packets that a member receives from each peer."""
        self.faults += 1
        for sender in range(self.count):
            if sender != member:
                self._rule(
                    member,
                    "-s",
                    self.address(sender),
                    "-m",
                    "limit",
                    "--limit",
                    f"{packets_per_second}/second",
                    "--limit-burst",
                    "10",
                    "-j",
                    "RETURN",
                )
                self._rule(member, "-s", self.address(sender), "-j", "DROP")

    def restore(self) -> None:
        """Removes all faults. The speed of the links stays."""
        for member in range(self.count):
            self._in(member, "iptables", "-w", "-F", CHAIN)

    def shape(self, members: Speed, clients: Speed = FAST) -> None:
        """Sets the speed of the links between members, and of those between them and the test."""
        if self._switch is None:
            self._add_devices()
        else:
            self._switch.kill()
            self._switch.wait()
        # Large packets save the switch work, but a few of them would fill a slow link's queue.
        mtu = 9000 if min(members, clients).mbit_per_second >= 50 else 1500
        for _, prefix in (*self.hosts, (HUB, ())):
            run(*prefix, "ip", "link", "set", "wire", "mtu", str(mtu))
        given = {"devices": self._devices, "hub": HUB, "members": members, "clients": clients}
        self._switch = subprocess.Popen(  # it ends with the PID namespace
            [sys.executable, "-m", "tests.support.faults.switch", json.dumps(given)],
            cwd=ROOT,
            pass_fds=list(self._devices.values()),
        )

    def _add_devices(self) -> None:
        """Gives each host a TUN device, and routes its packets there instead of to the bridge."""
        for address, prefix in (*self.hosts, (HUB, ())):
            self._devices[address] = device = os.open("/dev/net/tun", os.O_RDWR)
            fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", b"wire", _TUN_WITHOUT_HEADER))
            if prefix:
                run("ip", "link", "set", "wire", "netns", prefix[-1])
            run(*prefix, "ip", "link", "set", "wire", "up")
            for half in ("10.99.0.0/25", "10.99.0.128/25"):  # these beat the bridge's /24
                run(*prefix, "ip", "route", "add", half, "dev", "wire", "src", address)

    def received_bytes(self, member: int) -> int:
        """Returns how much a member has received since the first `shape`, also from clients."""
        said = run("ip", "-n", f"m{member}", "-json", "-statistics", "link", "show", "wire")
        return int(json.loads(said)[0]["stats64"]["rx"]["bytes"])


@functools.cache
def shared_net() -> Net:
    """Returns this test run's network for five members, at the speed that `inside` was given."""
    net = Net(5)
    if speed := os.environ.get(SPEED):
        net.shape(Speed.parse(speed), Speed.parse(speed))
    return net


def default_hosts() -> list[tuple[str, Sequence[str]]]:
    """Returns the hosts of `shared_net` if `inside` was given a speed, and otherwise none."""
    return shared_net().hosts if SPEED in os.environ else []
