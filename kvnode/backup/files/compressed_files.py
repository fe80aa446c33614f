"""Compresses, encrypts and checks the data of a backup archive.

    STEM-<SHA-256>.zst        `zstd -d` gives the data
    STEM-<SHA-256>.zst.age    `age -d | zstd -d` gives the data

Invariants:
  1. Every key, value, author and message reaches the storage through `CompressedFiles.pack`.
     Names and manifests are never encrypted, so they hold only times, revisions and counts.
  2. The checksum is that of the stored bytes. So checking needs no private key, and the name of an
     encrypted file can't confirm a guess at its contents.
  3. A file is checked before it is decrypted. So corruption is never reported as a wrong key.
  4. A file expands to at most FREE_BYTES plus RATIO_MAX times its size. A reader stops there, so a
     small file can't take much memory. The writer pads data that compresses better than that.
"""

import hashlib
import struct
from collections.abc import Iterator
from compression import zstd

from kvnode.backup.files.encryption import AgeKeys
from kvnode.backup.files.storage import Storage
from kvnode.base.errors import CorruptionError
from kvnode.base.limits import MIB

SUFFIX = r"-[0-9a-f]{64}\.zst(?:\.age)?"
"""A regular expression for what follows the stem in a file's name."""
FREE_BYTES = MIB
RATIO_MAX = 100
PIECE_BYTES = MIB // 4
_SKIPPABLE_FRAME = 0x184D2A50  # RFC 8878, section 3.1.2


def _compress(data: bytes) -> bytes:
    """Compresses data, and pads the result if a reader would refuse it (invariant 4).

    8 MiB of zeros shrink to a few hundred bytes. They get about 72 KiB in a frame that zstd skips.
    """
    packed: bytes = zstd.compress(data)
    excess = len(data) - _expanded_bytes_max(packed)
    if excess > 0:
        padding = excess // RATIO_MAX
        packed += struct.pack("<II", _SKIPPABLE_FRAME, padding) + bytes(padding)
    return packed


def _expanded_bytes_max(packed: bytes) -> int:
    return FREE_BYTES + RATIO_MAX * len(packed)


def is_encrypted(name: str) -> bool:
    return name.endswith(".age")


def check_sum(name: str, stored: bytes) -> None:
    """Compares stored bytes with the checksum in their name. Errors: CorruptionError."""
    if f"-{hashlib.sha256(stored).hexdigest()}." not in name:
        raise CorruptionError("this file does not match its checksum", name)


class CompressedFiles:
    """The files with data in one storage. Every method may raise the storage's errors."""

    def __init__(self, storage: Storage, keys: AgeKeys) -> None:
        self.storage = storage
        self.keys = keys

    def pack(self, stem: str, data: bytes) -> tuple[str, bytes]:
        """Returns the name and the bytes that `write` would store."""
        stored = _compress(data)
        extension = ".zst"
        if self.keys.encrypts:
            stored = self.keys.encrypt(stored)
            extension = ".zst.age"
        return f"{stem}-{hashlib.sha256(stored).hexdigest()}{extension}", stored

    def write(self, stem: str, data: bytes) -> str:
        """Stores `data`, and returns its name. `stem` may begin with folders."""
        name, stored = self.pack(stem, data)
        self.storage.write(name, stored)
        return name

    def read(self, name: str, bytes_max: int) -> bytes:
        """Returns the data that was written. A file with more than `bytes_max` counts as corrupt.

        Errors: FileNotFoundError, CorruptionError, NoKeyError.
        """
        return b"".join(self.unpack(name, self.storage.read(name), bytes_max))

    def unpack(self, name: str, stored: bytes, bytes_max: int) -> Iterator[bytes]:
        """Like `read`, for bytes that have already been fetched. Yields PIECE_BYTES at a time."""
        check_sum(name, stored)
        if is_encrypted(name):
            stored = self.keys.decrypt(stored, name)
        bytes_left = min(bytes_max, _expanded_bytes_max(stored))
        decompressor = zstd.ZstdDecompressor()
        while not decompressor.eof:
            try:
                piece = decompressor.decompress(stored, PIECE_BYTES)
            except zstd.ZstdError as error:
                raise CorruptionError(f"this file cannot be decompressed ({error})", name) from None
            stored = b""  # The decompressor keeps the rest.
            bytes_left -= len(piece)
            if bytes_left < 0 or not (piece or decompressor.eof):
                raise CorruptionError("this file is too large, or incomplete", name)
            yield piece
