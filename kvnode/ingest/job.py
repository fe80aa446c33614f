"""An import job's state in the store: which positions are applied, and which session may add more.

This module starts, resumes and finishes a job, and creates each batch's checkpoint. Caller: run.

    /kvnode/import/JOB        {"version":1,"content":..,"session":..,"low":..,"below":..,
                               "holes":[[start,end,records],..],"compares":false,"done":false}
    /kvnode/import/JOB/SLOT   {"start":..,"end":..,"records":..,"low":..,"below":..}   SLOT 0, 1 ..

All positions below `low` are applied, and they hold `below` records. The positions of each slot's
[start, end) and of each hole are applied too. A batch and its checkpoint are one request, and so
one log entry: either both are applied or neither is.

An unfinished job resumes. A job that was done, or whose sources have changed, starts again and
compares: it writes only the values that differ from those in the store.

There are several slots because batches may be applied out of order: a batch that is temporarily
refused is resent after later ones. Batch n writes slot n % slots. It is submitted only when all
batches up to n - slots are answered, and its `low` covers them, so overwriting loses nothing.

A process that died may have left batches in flight. The next process closes their session through
the log before it reads the slots. Batches of a closed session are refused, so that read is final.

Invariants:
  1. The job's key names a session before any of its batches is sent, and changes only in a
     transaction that compares its revision. So at most one session can write to a job.
  2. A job's client (Fenced) never replaces its session. The import fails instead.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import cast

import msgspec

from kvnode.base.codes import Kind
from kvnode.base.errors import UnavailableError
from kvnode.client.async_client import AsyncClient
from kvnode.client.client import Client
from kvnode.client.conditions import delete, mod_revision, put
from kvnode.client.messages import message
from kvnode.client.nativelink import NativeLink
from kvnode.ingest.records import IngestError

ROOT = "/kvnode/import/"
_VERSION = 1
_TRIES = 10
_JOB_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,99}")


class _OneSession(NativeLink):
    """A link that closes when its session ends, because a new session would not own the job."""

    def _renew_session(self) -> None:
        taken = IngestError("the job was taken over by another import, or its session was closed; "
                            "run the same command to resume")
        for request in [*self._sent.values(), *self._queue]:
            self._fail(request, taken)
        self.close()


class _AsyncFenced(AsyncClient):
    def _create_link(self) -> NativeLink:
        return _OneSession(self.endpoints, self._credentials, self._login, name="kvnode-import")


class Fenced(Client):
    """A client whose writes all belong to its first session."""

    _async_class = _AsyncFenced

    def open_session(self) -> int:
        """Opens the session without waiting for the first write, and returns its number."""
        return self._background.run(lambda: cast(NativeLink, self._async._link).open_session())


class Base(msgspec.Struct):
    """The value of the job's key."""

    version: int
    content: str
    session: int
    low: int = 0
    below: int = 0
    holes: list[tuple[int, int, int]] = []
    compares: bool = False
    done: bool = False


class Checkpoint(msgspec.Struct):
    """Describes one batch. The `below` records below `low` were applied before it was sent."""

    start: int
    end: int
    records: int
    low: int
    below: int


@dataclass
class State:
    """The applied positions: all below `low` (`below` records), and each (start, end, records)."""

    low: int = 0
    below: int = 0
    holes: list[tuple[int, int, int]] = field(default_factory=list)
    resumed: bool = False


@dataclass
class Job:
    """One import job. Call `begin`, then `checkpoint` for each batch, then `finish`.

    content: a digest that changes when the sources change.
    lasting: False if the job cannot be resumed (standard input without a job ID). Its keys are
        deleted when it is done.
    """

    client: Fenced
    name: str
    content: str
    slots: int
    lasting: bool = True
    compares = False    # set by `begin` if only values that differ from the store are written

    def __post_init__(self) -> None:
        if not _JOB_ID.fullmatch(self.name):
            raise IngestError(f'job id "{self.name}": use letters, digits, . _ - (at most 100)')
        self._key = (ROOT + self.name).encode()

    def begin(self, restart: bool) -> State:
        """Takes over the job. With `restart`, every record is written again."""
        self._session = self.client.open_session()
        for _ in range(_TRIES):
            stored = self.client.get(self._key)
            base = self._decode(stored.value) if stored else None
            if base and base.session != self._session:
                self._fence(base.session)
            if base and not restart and not base.done and base.content == self.content:
                state = merge(base, self._read_slots())
                state.resumed = True
                self.compares = base.compares
            else:
                state = State()
                self.compares = not restart and base is not None
            if self._swap(stored.mod_revision if stored else 0, state):
                return state
        raise IngestError(f"job {self.name}: other imports of the same job keep starting")

    def checkpoint(self, number: int, slot: Checkpoint) -> tuple[bytes, bytes]:
        """Returns the key and value to write together with batch `number`."""
        return b"%s/%d" % (self._key, number % self.slots), msgspec.json.encode(slot)

    def finish(self, low: int, below: int, done: bool) -> None:
        """Folds the slots into the job's key. Every batch below `low` must have been answered."""
        if not self._swap(self._revision, State(low, below), done):
            raise IngestError(f"job {self.name} was taken over by another import")

    def _fence(self, session: int) -> None:
        """Closes a session, so that none of its batches is executed after this returns."""
        for last in (False, False, False, True):
            try:
                self.client.call(Kind.SESSION_CLOSE, message(session))
                return
            except UnavailableError:
                if last:
                    raise

    def _decode(self, value: bytes) -> Base:
        try:
            base = msgspec.json.decode(value, type=Base)
        except msgspec.DecodeError as error:
            raise IngestError(f"job {self.name}: its key {self._key.decode()} is damaged: {error}; "
                              "delete it and import again") from None  # fmt: skip
        if base.version != _VERSION:
            raise IngestError(f"job {self.name} was written by another version of kvnode")
        return base

    def _read_slots(self) -> list[Checkpoint]:
        response = self.client.range(self._key + b"/", prefix=True)
        return [msgspec.json.decode(kv.value, type=Checkpoint) for kv in response.kvs]

    def _swap(self, revision: int, state: State, done: bool = False) -> bool:
        """Writes the job's key and deletes the slots, if the key is still at `revision`."""
        base = Base(_VERSION, self.content, self._session, state.low, state.below, state.holes,
                    self.compares, done)  # fmt: skip
        gone = done and not self.lasting
        own = delete(self._key) if gone else put(self._key, msgspec.json.encode(base))
        response = self.client.txn(
            mod_revision(self._key) == revision, then=[own, delete(self._key + b"/", prefix=True)])
        if response.succeeded:
            self._revision = response.revision
        return response.succeeded


def merge(base: Base, slots: Sequence[Checkpoint]) -> State:
    """Combines the applied positions that the job's key and its slots record."""
    spans = sorted([*base.holes, *((slot.start, slot.end, slot.records) for slot in slots)])
    low, below = max([(base.low, base.below), *((slot.low, slot.below) for slot in slots)])
    state = State(low, below)
    for start, end, records in spans:
        if end <= state.low:
            continue
        assert start >= state.low, "a batch overlaps what was applied before it"
        if start == state.low:
            state.low, state.below = end, state.below + records
        else:
            state.holes.append((start, end, records))
    return state
