"""The ways in which a disk corrupts a file, and the locations where that matters most."""

import os
import random
import struct
from collections import defaultdict
from pathlib import Path

from tests.support.faults.flipped_bits import PAGE_BYTES, flip
from tests.support.faults.lmdb_layout import OFFSET_BASE, PAGE_FLAGS_AT, PAGE_HEADER_BYTES, padded

BLOCK_BYTES = 4096
FAULTS = "flip", "zeros", "garbage", "stale", "misdirected", "truncate"
FREE_LIST = "list of free pages"

# LMDB's layout
_NODE_HEADER_BYTES = 8
_FREE_LIST_AT, _MAIN_TREE_AT, _TRANSACTION_AT = 24, 72, 128  # after the header of a meta page
_ROOT_AT = 40  # in the description of a tree
_NO_PAGE = (1 << 64) - 1
_BRANCH_PAGE = 1
_OVERFLOW_NODE, _TREE_NODE = 1, 2


def live_regions(data: bytes) -> dict[str, list[range]]:
    """Returns the offsets that each tree of an intact LMDB file uses: page headers and entries."""
    found: dict[str, list[range]] = defaultdict(list)

    def number_at(offset: int) -> int:
        return int.from_bytes(data[offset : offset + 8], "little")

    def visit(tree: str, page: int) -> None:
        if page == _NO_PAGE:
            return
        start = page * PAGE_BYTES
        page_flags, lower, upper = struct.unpack_from("<HHH", data, start + PAGE_FLAGS_AT)
        base = start + OFFSET_BASE
        found[tree] += range(start, base + lower), range(base + upper, start + PAGE_BYTES)
        for (at,) in struct.iter_unpack("<H", data[start + PAGE_HEADER_BYTES : base + lower]):
            size_or_child, flags, key_bytes = struct.unpack_from("<IHH", data, base + at)
            key_at = base + at + _NODE_HEADER_BYTES
            value_at = key_at + padded(key_bytes)
            if page_flags & _BRANCH_PAGE:
                visit(tree, size_or_child)
            elif flags & _TREE_NODE:
                name = data[key_at : key_at + key_bytes].rstrip(b"\0").decode()
                visit(name, number_at(value_at + _ROOT_AT))
            elif flags & _OVERFLOW_NODE:
                first = number_at(value_at) * PAGE_BYTES
                found[tree].append(range(first, first + PAGE_HEADER_BYTES + size_or_child))

    metas = PAGE_HEADER_BYTES, PAGE_BYTES + PAGE_HEADER_BYTES
    meta = max(metas, key=lambda start: number_at(start + _TRANSACTION_AT))
    found["meta page"].append(range(meta + _MAIN_TREE_AT, meta + _TRANSACTION_AT + 8))
    found[FREE_LIST].append(range(meta + _FREE_LIST_AT, meta + _MAIN_TREE_AT))
    visit(FREE_LIST, number_at(meta + _FREE_LIST_AT + _ROOT_AT))
    visit("list of trees", number_at(meta + _MAIN_TREE_AT + _ROOT_AT))
    return found


def corrupt(
    path: Path, fault: str, offset: int, rng: random.Random, *, earlier: bytes, source: int
) -> None:
    """Applies one of FAULTS to the byte at `offset`, or to the block that contains it.

    A stale block gets its content from `earlier`, a former version of the file. A misdirected
    write leaves a copy of the block that contains the offset `source`.
    """
    data = path.read_bytes()
    if not data:
        path.write_bytes(b"\1")
    elif fault == "flip":
        flip(path, offset, rng.randrange(8))
    elif fault == "truncate":
        os.truncate(path, offset)
    else:
        start = offset - offset % BLOCK_BYTES
        size = min(BLOCK_BYTES, len(data) - start)
        content = {
            "zeros": b"",
            "garbage": rng.randbytes(size),
            "stale": earlier[start:],
            "misdirected": data[source - source % BLOCK_BYTES :],
        }[fault]
        with path.open("r+b") as file:
            os.pwrite(file.fileno(), content[:size].ljust(size, b"\0"), start)
