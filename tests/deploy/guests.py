"""Three Debian machines under qemu, 10.0.0.1 to 10.0.0.3, with real systemd and sshd.

Their only network is a bridge in a namespace of its own, with no route out. The administrator's
computer is this machine, as 10.0.0.254 on that bridge. The guests have neither Python nor kvnode.
This needs root and x86-64.

Emulation is about twenty times as slow as the host. It shows what is right, but not what is fast.
A power cut loses the guest's page cache. It loses no write that has reached the disk.
"""

import os
import platform
import re
import shlex
import subprocess
import tempfile
import zlib
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.deploy.containers import BUILD_SECONDS_MAX, SUITE, bare_system, run
from tests.support.servers.programs import CACHE, program
from tests.support.waiting import wait_until

NUMBERS = (1, 2, 3)
SECONDS_MAX = 600

INSTALL = r"""
mount -t proc proc /proc
printf '#!/bin/sh\nexit 101\n' | install /dev/stdin /usr/sbin/policy-rc.d
apt-get -qq update
DEBIAN_FRONTEND=noninteractive INITRD=No apt-get -qq install --no-install-recommends \
  -o DPkg::Options::=--force-unsafe-io linux-image-cloud-amd64 tiny-initramfs systemd-sysv udev \
  dbus openssh-server rsync procps "$@"
apt-get clean
systemctl enable systemd-networkd
systemctl mask getty.target timers.target e2scrub_reap.service ldconfig.service
echo 127.0.0.1 localhost >/etc/hosts
truncate --size=0 /etc/resolv.conf /etc/machine-id
rm -f /etc/hostname /var/lib/dbus/machine-id /usr/sbin/policy-rc.d
for n in 1 2 3; do
  printf '%s\n' [Match] MACAddress=52:54:00:00:00:0$n [Network] Address=10.0.0.$n/24 \
    LinkLocalAddressing=no >/etc/systemd/network/$n.network
done
ssh-keygen -q -t ed25519 -N '' -f /key
install -D -m 600 /key.pub /root/.ssh/authorized_keys
"""
SSH_OPTIONS = (
    "IdentitiesOnly=yes",
    "BatchMode=yes",
    "StrictHostKeyChecking=no",
    "UserKnownHostsFile=/dev/null",
    "LogLevel=ERROR",
    "ConnectTimeout=60",
    "ServerAliveInterval=30",
    "KexAlgorithms=curve25519-sha256",  # the default takes seconds under emulation
)
# The kernel has NVMe and ext4 built in, so it needs no initrd. With norandmaps, qemu translates
# the code of a library only once.
KERNEL_FLAGS = (
    "root=/dev/nvme0n1 rootwait rw console=ttyS0 quiet norandmaps mitigations=off no_timer_check "
    "tsc=reliable cryptomgr.notests systemd.ssh_auto=no systemd.show_status=yes "
    f"systemd.default_timeout_start_sec={SECONDS_MAX}"
)


def guest_system(packages: Sequence[str] = ()) -> Path:
    """Returns the cached root folder of a guest that also has these Debian packages."""
    cached = CACHE / f"guest-{zlib.crc32(' '.join([SUITE, INSTALL, *packages]).encode()):08x}"
    if not cached.exists():
        with tempfile.TemporaryDirectory(dir=CACHE) as folder:
            root = Path(folder, "root")
            run("cp", "--archive", bare_system(), root)
            shell = "unshare", "--mount", "chroot", root, "env", "PATH=/usr/sbin:/usr/bin", "sh"
            run(*shell, "-ec", INSTALL, "sh", *packages, seconds=BUILD_SECONDS_MAX)
            root.rename(cached)
    return cached


def _processor_flags() -> list[str]:
    # Without vmx or svm, /dev/kvm may open and still not boot a kernel.
    has_extension = re.search(r"\b(vmx|svm)\b", Path("/proc/cpuinfo").read_text())
    if has_extension and os.access("/dev/kvm", os.W_OK):
        return ["-accel", "kvm", "-cpu", "host"]
    return ["-accel", "tcg", "-cpu", "Westmere"]


class Guests:
    """The machines, by their numbers. A machine's console is logged in `folder`, as N.log."""

    def __init__(self, folder: Path, system: Path, namespace: str) -> None:
        self.folder = folder
        self._system = system
        path = f"PATH={folder}/bin:{os.environ['PATH']}"
        self._enter = ["nsenter", f"--net=/run/netns/{namespace}", "env", path, "no_proxy=*"]
        self._running: dict[int, subprocess.Popen[bytes]] = {}

    def administer(self, script: str) -> str:
        """Runs a bash script in `folder`, where `ssh root@10.0.0.1` and rsync work.

        Returns its output or raises AssertionError.
        """
        return run(
            *self._enter, "env", "-C", self.folder, "bash", "-ec", script, seconds=SECONDS_MAX
        )

    def enter(self, number: int) -> list[str]:
        """Returns the words before a command that has to run on a machine, as root in /root."""
        return [*self._enter, "bash", "-c", f'exec ssh root@10.0.0.{number} "${{@@Q}}"', "bash"]

    def run(self, number: int, script: str) -> str:
        """Runs a bash script on a machine. Returns its output or raises AssertionError."""
        return run(*self.enter(number), "bash", "-ec", script, seconds=SECONDS_MAX)

    def run_on_each(self, script: str) -> list[str]:
        with ThreadPoolExecutor() as pool:
            return list(pool.map(lambda number: self.run(number, script), self._running))

    def boot(self, *numbers: int) -> None:
        """Switches machines on, and waits until ssh works."""
        for number in numbers:
            self._running[number] = subprocess.Popen(self._qemu(number), cwd=self.folder)
        for number in numbers:
            self._wait_for_ssh(number)

    def reboot(self, number: int) -> None:
        """Lets systemd shut a machine down, and boots it again."""
        subprocess.run([*self.enter(number), "reboot"], timeout=SECONDS_MAX)  # it may cut off ssh
        self._running[number].wait(SECONDS_MAX)
        self.boot(number)

    def cut_power(self) -> None:
        """Switches all machines off at once."""
        for qemu in self._running.values():
            qemu.kill()
        while self._running:
            self._running.popitem()[1].wait()

    def _wait_for_ssh(self, number: int) -> None:
        def answers() -> bool:
            assert self._running[number].poll() is None, f"machine {number} has stopped"
            return not subprocess.run([*self.enter(number), "true"], capture_output=True).returncode

        wait_until(answers, f"machine {number} has booted", SECONDS_MAX, pause=1)

    def _qemu(self, number: int) -> list[str | Path]:
        [kernel] = self._system.glob("boot/vmlinuz-*")
        return [
            *self._enter, "qemu-system-x86_64", *_processor_flags(), "-m", "1024",
            "-nodefaults", "-no-reboot", "-display", "none", "-serial", f"file:{number}.log",
            "-kernel", kernel, "-append", f"{KERNEL_FLAGS} systemd.hostname=n{number}",
            "-drive", f"file={number}.disk,format=raw,id=disk,if=none,cache=unsafe",
            "-device", "nvme,drive=disk,serial=1",
            "-netdev", f"tap,id=net,ifname=tap{number},script=no,downscript=no",
            "-device", f"virtio-net,netdev=net,mac=52:54:00:00:00:0{number},romfile=",
            "-device", "virtio-rng",
        ]  # fmt: skip


def _make_disks(disks: Sequence[Path], system: Path, files: Mapping[str, Path]) -> None:
    first, *others = disks
    with tempfile.TemporaryDirectory(dir=CACHE) as folder:
        root = Path(folder, "root")
        run("cp", "--archive", "--link", system, root)
        for path, source in files.items():
            copy = root / path.lstrip("/")
            copy.parent.mkdir(parents=True, exist_ok=True)
            run("cp", "--archive", "--remove-destination", "--no-target-directory", source, copy)
        run(program("mkfs.ext4"), "-q", "-E", "lazy_itable_init=0", "-d", root, first, "8G")
    for disk in others:
        run("cp", "--sparse=always", first, disk)


def _make_network(namespace: str) -> None:
    commands = ["link set lo up", "link add hub up type bridge", "addr add 10.0.0.254/24 dev hub"]
    for number in NUMBERS:
        commands += [f"tuntap add tap{number} mode tap", f"link set tap{number} master hub up"]
    for command in commands:
        run("ip", "-netns", namespace, *command.split())


def _wrap_ssh(wrapper: Path, key: Path) -> None:
    words = [str(program("ssh")), "-Fnone", f"-i{key}", *(f"-o{option}" for option in SSH_OPTIONS)]
    wrapper.parent.mkdir()
    wrapper.write_text(f'#!/bin/sh\nexec {shlex.join(words)} "$@"\n')
    wrapper.chmod(0o755)


@contextmanager
def new_guests(
    folder: Path, files: Mapping[str, Path], packages: Sequence[str] = ()
) -> Iterator[Guests]:
    """Yields new machines that are switched off. Skips the test if this computer can't run them.

    `files` maps paths on each machine to the files or folders that are copied there. `packages`
    are further Debian packages.
    """
    if os.geteuid() != 0 or platform.machine() != "x86_64":
        pytest.skip("the emulated machines need root and x86-64")
    for name in ("qemu-system-x86_64", "rsync", "ip"):
        program(name)
    system, namespace = guest_system(packages), f"kvnode-guests-{os.getpid()}"
    disks = [folder / f"{number}.disk" for number in NUMBERS]
    _wrap_ssh(folder / "bin/ssh", system / "key")
    with ExitStack() as cleanup:
        cleanup.callback(run, "rm", "-f", *disks)
        _make_disks(disks, system, files)
        run("ip", "netns", "add", namespace)
        cleanup.callback(run, "ip", "netns", "delete", namespace)
        _make_network(namespace)
        guests = Guests(folder, system, namespace)
        cleanup.callback(guests.cut_power)
        yield guests
