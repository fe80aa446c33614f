"""A small file-backed ext4 file system that loses power, or fails its writes, on demand.

EXT4_IOC_SHUTDOWN without a log flush drops all unsynced data, as a power cut does. It does not
simulate torn sectors or reordering inside the device. It needs root and loop mounts, and
`available()` reports what is missing.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import struct
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

from tests.support.linear import wait_until

EXT4_IOC_SHUTDOWN = 0x8004587D
NO_LOG_FLUSH = 2
BUSY_SECONDS = 20.0
TOOLS = ("mkfs.ext4", "mount", "umount", "chattr")
SKIP_SYNC = r"""
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

int fdatasync(int fd) {
  char link[32], path[4096] = "";
  snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
  if (readlink(link, path, sizeof path - 1) > 0 && strstr(path, "/data.mdb")) return 0;
  return syscall(SYS_fdatasync, fd);
}
"""


def run(*words: str) -> None:
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    if done.returncode:
        raise OSError(f"{' '.join(words)}: {done.stderr.strip()}")


def without_sync(folder: Path) -> dict[str, str]:
    """Returns the environment of a broken process, whose LMDB commits do not sync their pages."""
    source, library = folder / "skip_sync.c", folder / "skip_sync.so"
    source.write_text(SKIP_SYNC)
    run("gcc", "-shared", "-fPIC", "-o", str(library), str(source))
    return {"LD_PRELOAD": str(library)}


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
        return f"power cuts need loop mounts of ext4: {error}"
    finally:
        disk.close()
    return ""


def holders(path: Path) -> list[str]:
    """Describes the processes with an open file, mapping or working directory under `path`."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        held = []
        for name in (*process.glob("task/*/fd/*"), process / "cwd"):
            with contextlib.suppress(OSError):    # the file has been closed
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
            continue   # the process has exited
    return found


class CutDisk:
    """An ext4 file system of `mib` MiB, mounted at `path` between mount() and cut()."""

    def __init__(self, folder: Path, mib: int) -> None:
        folder.mkdir(parents=True)
        self.image = folder / "disk.img"
        self.path = folder / "mnt"
        self.path.mkdir()
        self.mounted = False
        with self.image.open("wb") as out:
            out.truncate(mib << 20)
        run("mkfs.ext4", "-q", "-F", str(self.image))

    def mount(self) -> None:
        # Another test's mount namespace may still hold the file system that was cut. Mounting would
        # then reuse that one, which fails every call with EIO.
        wait_until("the image is released",
                   lambda: not subprocess.check_output(["losetup", "-j", self.image]))
        run("mount", "-o", "loop", str(self.image), str(self.path))
        self.mounted = True

    def cut(self) -> None:
        """Stops all writes from reaching the disk. Kill its users next, then call unmount()."""
        fd = os.open(self.path, os.O_RDONLY)
        try:
            fcntl.ioctl(fd, EXT4_IOC_SHUTDOWN, struct.pack("I", NO_LOG_FLUSH))
        finally:
            os.close(fd)

    @contextlib.contextmanager
    def failing(self) -> Iterator[None]:
        """Makes the block device fail every write with EIO. The kernel reacts as for a real disk.

        The journal is kept idle meanwhile, because ext4 turns read-only if a commit fails.
        """
        run("mount", "-o", "remount,commit=600", str(self.path))
        with contextlib.suppress(OSError):      # It reports an earlier failure once more.
            run("sync", "-f", str(self.path))
        run("chattr", "+i", str(self.image))
        try:
            yield
        finally:
            run("chattr", "-i", str(self.image))

    def unmount(self) -> None:
        """Unmounts, retrying while the threads of a killed process still hold its database."""
        until = time.monotonic() + BUSY_SECONDS
        while self.mounted:
            try:
                run("umount", str(self.path))
                self.mounted = False
            except OSError as error:
                if "busy" not in str(error):
                    raise
                if time.monotonic() > until:
                    raise OSError(f"{error}\nheld by {holders(self.path)}") from None
                time.sleep(0.01)

    def close(self) -> None:
        """Unmounts in any state, falling back to a lazy unmount."""
        try:
            self.unmount()
        except OSError:
            run("umount", "-l", str(self.path))
            self.mounted = False
