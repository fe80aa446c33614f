"""The state that the WAL stores besides entries, and the format of the records that hold it.

Old segments are deleted, and with them the records that set the vote or the configuration. So each
segment's preamble repeats the whole state. `generation` names the database that the last snapshot
brought.

Segment preamble (kind 1; header: index = the next entry's, term = the previous entry's):

     0 u64 number             the segment's number, from 1
     8 u64 cluster_id
    16 u64 member_id
    24 u64 term               the current hard state
    32 u64 vote
    40 u64 commit
    48 u64 snapshot_index     0: none
    56 u64 snapshot_term
    64 u64 configuration_index
    72 u64 previous_end       the end of the previous segment's records (0: none)
    80 u64 segment_bytes      the segment's initial size
    88 u32 salt               as in the file's name
    92 u32 version = 1
    96 u32 configuration_bytes
   100 u32 generation_bytes
   104 configuration, generation (UTF-8)

Snapshot (kind 5; header: index = S, term = S's term):

     0 u64 last               the WAL's last index after this record; above S: entries are kept
     8 u64 configuration_index
    16 u32 configuration_bytes
    20 u32 generation_bytes
    24 configuration, generation

Configuration (kind 4; header: index = the entry that created it): the caller's bytes, unchanged.
"""

import re
import struct
from dataclasses import dataclass
from typing import NamedTuple

from kvnode._core.wal.wal_records import segment_seed
from kvnode.base.errors import DecodeError

VERSION = 1
HEAD = struct.Struct("<11Q4I")
SNAPSHOT = struct.Struct("<2Q2I")
NAME = re.compile(r"([0-9a-f]{16})-([0-9a-f]{16})-([0-9a-f]{8})\.wal")
SUFFIX = ".wal"
NOT_OPEN = -1  # in place of a handle


class LogState(NamedTuple):
    """The WAL's owner, and its current hard state, configuration and snapshot."""

    cluster_id: int
    member_id: int
    term: int = 0
    vote: int = 0
    commit: int = 0
    configuration: bytes = b""
    configuration_index: int = 0
    snapshot_index: int = 0
    snapshot_term: int = 0
    generation: str = ""


@dataclass(slots=True)
class Segment:
    """One file of the WAL. Its preamble is durable once the writer has finished `head_ticket`."""

    number: int
    first: int
    salt: int
    path: str
    handle: int
    seed: int
    head_ticket: int | None = 0
    """None until the preamble is submitted. One from an earlier run precedes all tickets."""

    @classmethod
    def in_folder(cls, folder: str, number: int, first: int, salt: int) -> Segment:
        """Return a segment that is not open yet, with its path and seed."""
        path = f"{folder}/{number:016x}-{first:016x}-{salt:08x}{SUFFIX}"
        return cls(number, first, salt, path, handle=NOT_OPEN, seed=segment_seed(number, salt))


class SegmentHead(NamedTuple):
    """A decoded segment preamble; `next_index` and `last_term` come from the record's header."""

    number: int
    salt: int
    previous_end: int
    previous_crc: int
    next_index: int
    last_term: int
    state: LogState
    segment_bytes: int


def parse_name(folder: str, name: str) -> Segment | None:
    """Return the segment with this file name without opening it, or None for any other file."""
    match = NAME.fullmatch(name)
    if match is None:
        return None
    number, first, salt = (int(part, 16) for part in match.groups())
    return Segment.in_folder(folder, number, first, salt)


def encode_head(segment: Segment, state: LogState, previous_end: int, segment_bytes: int) -> bytes:
    generation = state.generation.encode()
    fixed = HEAD.pack(
        segment.number,
        state.cluster_id,
        state.member_id,
        state.term,
        state.vote,
        state.commit,
        state.snapshot_index,
        state.snapshot_term,
        state.configuration_index,
        previous_end,
        segment_bytes,
        segment.salt,
        VERSION,
        len(state.configuration),
        len(generation),
    )
    return fixed + state.configuration + generation


def decode_head(data: bytes, next_index: int, last_term: int, previous_crc: int) -> SegmentHead:
    if len(data) < HEAD.size:
        raise DecodeError("segment head is too short")
    (number, cluster, member, term, vote, commit, snapshot_index, snapshot_term,
     configuration_index, previous_end, segment_bytes, salt, version, configuration_bytes,
     generation_bytes) = HEAD.unpack_from(data)  # fmt: skip
    if version != VERSION:
        raise DecodeError(
            f"segment head has version {version}, but this kvnode reads {VERSION}: use a newer one"
        )
    configuration, generation = _split_fields(
        data[HEAD.size :], configuration_bytes, generation_bytes
    )
    state = LogState(
        cluster,
        member,
        term,
        vote,
        commit,
        configuration,
        configuration_index,
        snapshot_index,
        snapshot_term,
        generation,
    )
    return SegmentHead(
        number, salt, previous_end, previous_crc, next_index, last_term, state, segment_bytes
    )


def encode_snapshot(
    last: int, configuration: bytes, configuration_index: int, generation: str
) -> bytes:
    name = generation.encode()
    fixed = SNAPSHOT.pack(last, configuration_index, len(configuration), len(name))
    return fixed + configuration + name


def decode_snapshot(data: bytes, index: int, term: int, state: LogState) -> tuple[LogState, int]:
    """Return the state and the WAL's last index after this snapshot record."""
    if len(data) < SNAPSHOT.size:
        raise DecodeError("snapshot record is too short")
    last, configuration_index, configuration_bytes, generation_bytes = SNAPSHOT.unpack_from(data)
    configuration, generation = _split_fields(
        data[SNAPSHOT.size :], configuration_bytes, generation_bytes
    )
    state = state._replace(
        commit=max(state.commit, index),
        configuration=configuration,
        configuration_index=configuration_index,
        snapshot_index=index,
        snapshot_term=term,
        generation=generation,
    )
    return state, last


def _split_fields(data: bytes, first_bytes: int, second_bytes: int) -> tuple[bytes, str]:
    if len(data) != first_bytes + second_bytes:
        raise DecodeError("the record's length does not match its fields")
    try:
        return data[:first_bytes], data[first_bytes:].decode()
    except UnicodeDecodeError as error:
        raise DecodeError("generation is not UTF-8") from error
