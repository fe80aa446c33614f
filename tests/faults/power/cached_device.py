"""A storage device with a write cache, which keeps only some sectors when the power goes off.

    python cached_device.py IMAGE FUSE_DESCRIPTOR

The process serves IMAGE as a single file through FUSE (linux/fuse.h), and `cut_disk` puts a loop
device on that file. The kernel turns each flush of the loop device into an fsync of the file.
Writes go to the image at once, and what they replace is remembered until the next flush.

Each line of the standard input calls a command of `Device`, and gets its result as one line. The
process exits at the end of its input.
"""

import errno
import os
import select
import stat
import struct
import sys
from random import Random

SECTOR = 512
ATOMIC_BYTES = 4096  # ext4 can't be mounted with a torn superblock, which is in here
WRITE_BYTES_MAX = 1 << 20
GETATTR, OPEN, READ, WRITE, RELEASE, FSYNC, INIT = 3, 14, 15, 16, 18, 20, 26
BIG_WRITES, MAX_PAGES = 1 << 5, 1 << 22
REQUEST = struct.Struct("<IIQ24x")  # size, operation, number
TRANSFER = struct.Struct("<8xQI20x")  # offset, size
RESPONSE = struct.Struct("<IiQ")  # size, negative errno, number


class Device:
    """The image, and the writes that are still in the cache."""

    def __init__(self, image: str) -> None:
        self.fd = os.open(image, os.O_RDWR)
        self.replaced: list[tuple[int, bytes]] = []  # offset and old bytes, oldest first
        self.writable = self.on = True
        self.flushes_left = -1

    def write(self, offset: int, data: bytes) -> None:
        if not (self.on and self.writable):
            raise OSError(errno.EIO, "the device does not write")
        self.replaced.append((offset, os.pread(self.fd, len(data), offset)))
        os.pwrite(self.fd, data, offset)

    def flush(self) -> None:
        self.on = self.on and self.flushes_left != 0
        if not self.on:
            raise OSError(errno.EIO, "the power is off")
        self.flushes_left -= 1
        self.replaced.clear()

    # --- commands -------------------------------------------------------------------------------

    def set_writable(self, writable: int) -> int:
        self.writable = bool(writable)
        return 0

    def limit_flushes(self, count: int) -> int:
        """Lets `count` more flushes succeed. The power goes off at the start of the next one."""
        self.flushes_left = count
        return 0

    def is_on(self) -> int:
        return int(self.on)

    def power_off(self, kept_percent: int, seed: int) -> int:
        """Keeps each sector of each cached write with the given chance, whatever their order.

        Returns the number of writes that were torn.
        """
        self.on = False
        rng, torn = Random(seed), 0
        while self.replaced:
            offset, old = self.replaced.pop()
            unit = SECTOR if offset >= ATOMIC_BYTES else len(old)
            starts = range(0, len(old), unit)
            lost = [at for at in starts if rng.random() * 100 >= kept_percent]
            for at in lost:
                os.pwrite(self.fd, old[at : at + unit], offset + at)
            torn += 0 < len(lost) < len(starts)
        return torn


def execute(device: Device, operation: int, body: bytes) -> bytes:
    """Returns the body of the response to a FUSE request, or raises OSError."""
    if operation == READ:
        offset, size = TRANSFER.unpack_from(body)
        return os.pread(device.fd, size, offset)
    if operation == WRITE:
        offset, size = TRANSFER.unpack_from(body)
        device.write(offset, body[TRANSFER.size :])
        return struct.pack("<I4x", size)
    if operation == FSYNC:
        device.flush()
        return b""
    if operation == INIT:  # version 7.31
        return struct.pack(
            "<IIII4xI4xH34x",
            7,
            31,
            1 << 17,
            BIG_WRITES | MAX_PAGES,
            WRITE_BYTES_MAX,
            WRITE_BYTES_MAX // 4096,
        )
    if operation == GETATTR:  # valid for a day; inode 1 with one link
        size = os.fstat(device.fd).st_size
        return struct.pack("<Q8xQQ44xII20x", 86400, 1, size, stat.S_IFREG | 0o600, 1)
    if operation in (OPEN, RELEASE):
        return bytes(16 if operation == OPEN else 0)
    raise OSError(errno.ENOSYS, "the kernel can do without it")


def respond(device: Device, fuse: int) -> None:
    """Serves one request of the kernel."""
    request = os.read(fuse, WRITE_BYTES_MAX + 4096)
    _, operation, number = REQUEST.unpack_from(request)
    try:
        code, body = 0, execute(device, operation, request[REQUEST.size :])
    except OSError as error:
        code, body = error.errno or errno.EIO, b""
    os.write(fuse, RESPONSE.pack(RESPONSE.size + len(body), -code, number) + body)


def main() -> None:
    device, fuse = Device(sys.argv[1]), int(sys.argv[2])
    os.set_blocking(fuse, False)
    while True:
        if sys.stdin in select.select([sys.stdin, fuse], [], [])[0]:
            if not (words := sys.stdin.readline().split()):
                return
            print(getattr(device, words[0])(*map(int, words[1:])), flush=True)
            continue
        try:
            respond(device, fuse)
        except OSError as error:  # the kernel has withdrawn the request, or expects no response
            if error.errno not in (errno.EAGAIN, errno.ENOENT, errno.EINVAL):
                raise


if __name__ == "__main__":
    main()
