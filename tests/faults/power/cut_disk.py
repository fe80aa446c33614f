"""A small ext4 file system that loses power, or fails its writes, on demand.

It lies on a device with a write cache (`cached_device`). A power cut loses what is only in the
kernel's memory. It also loses the device's cache, either all of it (`cut`) or random sectors
(`tear`). This needs root, loop mounts and FUSE, and `available()` reports what is missing.
"""

import contextlib
import ctypes
import fcntl
import os
import shutil
import struct
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from random import Random

from tests.faults.power import cached_device

EXT4_IOC_SHUTDOWN = 0x8004587D
NO_LOG_FLUSH = 2
BUSY_SECONDS = 20.0
FLUSH_SECONDS = 0.1  # how long `tear` waits for a flush to interrupt
WRITE_AND_WAIT = 7  # the flags of sync_file_range, which does not flush the device
TOOLS = ("mkfs.ext4", "mount", "umount")
SKIP_SYNC = r"""
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

int fdatasync(int fd) {
  char link[32], path[4096] = "";
  snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
  if (readlink(link, path, sizeof path - 1) > 0 && strstr(path, PART))
    return WRITE_BACK ? sync_file_range(fd, 0, 0, WRITE_BACK) : 0;
  return syscall(SYS_fdatasync, fd);
}
"""


def run(*words: str) -> None:
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    if done.returncode:
        raise OSError(f"{' '.join(words)}: {done.stderr.strip()}")


def without_sync(folder: Path, part: str, written: bool) -> dict[str, str]:
    """Returns the environment of a broken process, which skips fdatasync for paths with `part`.

    With `written`, the data still reaches the device, and only the flush of its cache is missing.
    """
    source, library = folder / "skip_sync.c", folder / "skip_sync.so"
    source.write_text(SKIP_SYNC)
    run(
        "gcc",
        f'-DPART="{part}"',
        f"-DWRITE_BACK={WRITE_AND_WAIT * written}",
        "-shared",
        "-fPIC",
        "-o",
        str(library),
        str(source),
    )
    return {"LD_PRELOAD": str(library)}


def write_back(path: Path) -> None:
    """Sends a file's changed pages to the device, as the kernel may at any time."""
    with contextlib.suppress(OSError), path.open("rb") as file:  # it may have been deleted
        ctypes.CDLL(None).sync_file_range(
            file.fileno(), ctypes.c_int64(0), ctypes.c_int64(0), WRITE_AND_WAIT
        )


def available(folder: Path) -> str:
    """Returns why power cuts cannot be simulated here, or an empty string if they can."""
    if os.geteuid() != 0:
        return "power cuts need root (loop mounts)"
    missing = [name for name in TOOLS if shutil.which(name) is None]
    if missing:
        return f"power cuts need {', '.join(missing)}"
    disk = CutDisk(folder / "probe", 16)
    try:
        disk.mount()
        disk.cut()
    except OSError as error:
        return f"power cuts need FUSE and loop mounts of ext4: {error}"
    finally:
        disk.close()
    return ""


def holders(path: Path) -> list[str]:
    """Describes the processes with an open file, mapping or working directory under `path`."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        held = []
        for name in (*process.glob("task/*/fd/*"), process / "cwd"):
            with contextlib.suppress(OSError):  # the file has been closed
                held += [str(name)] if os.readlink(name).startswith(str(path)) else []
        try:
            # Threads may outlive the main thread, which is then a zombie and lists no mappings.
            for task in process.glob("task/*"):
                held += [f"{task}/maps"] if str(path) in (task / "maps").read_text() else []
            if held:
                title = (process / "cmdline").read_bytes().replace(b"\0", b" ").decode()
                state = (process / "stat").read_text().rpartition(") ")[2][0]
                found.append(f"{process.name} {state} {title}: {held}")
        except OSError:
            continue  # the process has exited
    return found


class Device:
    """A `cached_device` process, which serves `image` at `path` until close()."""

    def __init__(self, image: Path, path: Path) -> None:
        self.path = path
        path.touch()
        with open("/dev/fuse", "r+b", buffering=0) as fuse:
            fd = fuse.fileno()
            options = f"fd={fd},rootmode=100600,user_id=0,group_id=0".encode()
            libc = ctypes.CDLL(None, use_errno=True)
            if libc.mount(b"cached-device", bytes(path), b"fuse", ctypes.c_ulong(0), options):
                raise OSError(ctypes.get_errno(), f"can't mount FUSE at {path}")
            self.process = subprocess.Popen(
                [sys.executable, "-IS", cached_device.__file__, image, str(fd)],
                pass_fds=[fd],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
            )

    def call(self, command: str, *numbers: int) -> int:
        """Runs a command of `cached_device.Device`, and returns its result."""
        assert self.process.stdout is not None
        print(command, *numbers, file=self.process.stdin, flush=True)
        return int(self.process.stdout.readline())

    def close(self) -> None:
        self.process.communicate()
        run("umount", "--lazy", "--no-canonicalize", "--internal-only", str(self.path))


class CutDisk:
    """An ext4 file system of `mib` MiB, mounted at `path` between mount() and unmount()."""

    device: Device

    def __init__(self, folder: Path, mib: int) -> None:
        folder.mkdir(parents=True)
        self.image = folder / "disk.img"
        self.path = folder / "mnt"
        self.path.mkdir()
        self.mounted = False
        self.mounts = 0
        self.torn = 0
        """The number of writes that power cuts have left in part."""
        with self.image.open("wb") as out:
            out.truncate(mib << 20)
        run("mkfs.ext4", "-q", "-F", str(self.image))

    def mount(self) -> None:
        # Another test's mount namespace may still hold the file system that was cut. Mounting the
        # same path would reuse that one, which fails every call with EIO.
        self.mounts += 1
        self.device = Device(self.image, self.image.with_name(f"device-{self.mounts}"))
        try:
            run(
                "mount",
                "-t",
                "ext4",
                "-o",
                "loop,noinit_itable",
                str(self.device.path),
                str(self.path),
            )
        except OSError:
            self.device.close()
            raise
        self.mounted = True

    def cut(self, kept_percent: int = 0, seed: int = 0) -> None:
        """Cuts the power now. Kill the disk's users next, then call unmount().

        `kept_percent` of the sectors in the device's cache survive. `seed` chooses them.
        """
        self.torn += self.device.call("power_off", kept_percent, seed)
        fd = os.open(self.path, os.O_RDONLY)
        try:
            fcntl.ioctl(fd, EXT4_IOC_SHUTDOWN, struct.pack("I", NO_LOG_FLUSH))
        finally:
            os.close(fd)

    def tear(self, rng: Random) -> None:
        """Like `cut`, but leaves a random part of the sectors that were not synced.

        The power goes off during one of the next flushes, because the cache is fullest then. If
        none comes, the changed pages of all files are sent to the device first.
        """
        self.device.call("limit_flushes", rng.choice((0, 0, 1, 2, 3)))
        until = time.monotonic() + FLUSH_SECONDS
        while self.device.call("is_on") and time.monotonic() < until:
            time.sleep(0.002)
        self.device.call("limit_flushes", 0)
        for folder, _, names in os.walk(self.path):
            for name in names:
                write_back(Path(folder, name))
        self.cut(rng.choice((10, 50, 50, 90)), rng.getrandbits(32))

    @contextlib.contextmanager
    def failing(self) -> Iterator[None]:
        """Makes the block device fail every write with EIO. The kernel reacts as for a real disk.

        The journal is kept idle meanwhile, because ext4 turns read-only if a commit fails.
        """
        run("mount", "-o", "remount,commit=600", str(self.path))
        with contextlib.suppress(OSError):  # It reports an earlier failure once more.
            run("sync", "-f", str(self.path))
        self.device.call("set_writable", 0)
        try:
            yield
        finally:
            self.device.call("set_writable", 1)

    def unmount(self) -> None:
        """Unmounts, retrying while the threads of a killed process still hold its database."""
        until = time.monotonic() + BUSY_SECONDS
        while self.mounted:
            try:
                run("umount", str(self.path))
            except OSError as error:
                if "busy" not in str(error):
                    raise
                if time.monotonic() > until:
                    raise OSError(f"{error}\nheld by {holders(self.path)}") from None
                time.sleep(0.01)
            else:
                self.mounted = False
                self.device.close()

    def close(self) -> None:
        """Unmounts in any state, falling back to a lazy unmount."""
        try:
            self.unmount()
        except OSError:
            run("umount", "-l", str(self.path))
            self.mounted = False
            self.device.close()
