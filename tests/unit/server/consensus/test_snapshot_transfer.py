"""Tests snapshot transfers over a network that drops, duplicates, reorders and disconnects."""

import random
from collections import deque
from dataclasses import replace

import pytest

from kvnode._core.bytes.crc32c import crc32c
from kvnode.base.errors import DecodeError
from kvnode.net.peers.peer_frames import Chunk, ChunkAck, ChunkState
from kvnode.server.consensus.catch_up import snapshot_transfer
from kvnode.server.consensus.catch_up.snapshot_transfer import (
    AddressedAck,
    ChunkReceiver,
    ChunkSender,
    TransferOutcome,
)
from kvnode.storage.snapshot.file_format import SnapshotFooter, SnapshotID, decode_footer

CHUNK = 100


class Disk:
    """A fake disk that completes jobs asynchronously. Only `durable` survives a restart."""

    def __init__(self, random: random.Random) -> None:
        self.random = random
        self.name: SnapshotID | None = None
        self.bytes = b""
        self.durable: dict[SnapshotID, tuple[bytes, bool]] = {}
        self.jobs: list[tuple[str, object]] = []
        self.expected: dict[SnapshotID, bytes] = {}
        self.flip = False

    def begin(self, name: SnapshotID) -> None:
        self.jobs.append(("begin", name))

    def write(self, offset: int, data: bytes) -> None:
        self.jobs.append(("write", (offset, data)))

    def finish(self) -> None:
        self.jobs.append(("finish", None))

    def step(self, receiver: ChunkReceiver) -> list[AddressedAck]:
        """Runs the next queued job."""
        if not self.jobs:
            return []
        what, job = self.jobs.pop(0)
        if what == "begin":
            assert isinstance(job, SnapshotID)
            self.name = job
            self.durable = {n: d for n, d in self.durable.items() if n == job}
            self.bytes, complete = self.durable.get(job, (b"", False))
            return receiver.on_opened(job, len(self.bytes), complete)
        if self.name is None:
            return []
        if what == "write":
            offset, data = job  # type: ignore[misc]
            assert offset == len(self.bytes), "the chunk does not follow the previous one"
            self.bytes += data
            if self.flip and self.random.random() < 0.1:
                self.bytes, self.flip = self.bytes[:-1] + b"?", False
            if self.random.random() < 0.3:
                self.durable[self.name] = (self.bytes, False)
            return receiver.on_written(self.name, len(self.bytes))
        name = self.name
        if self.bytes != self.expected[name]:
            del self.durable[name]
            self.name = None
            return receiver.on_broken(name)
        self.durable[name] = (self.bytes, True)
        return receiver.on_finished(name)


class Net:
    """Simulates the network between one sender and one receiver."""

    def __init__(self, seed: int, loss: float) -> None:
        self.random = random.Random(seed)
        self.loss = loss
        self.now = 0.0
        self.disk = Disk(self.random)
        self.receiver = ChunkReceiver(self.disk, lambda index: True)
        self.in_flight: list[tuple[str, bytes]] = []
        self.sender: ChunkSender | None = None
        self.content = b""

    def offer(self, name: SnapshotID, content: bytes, rate: int = 0) -> None:
        self.disk.expected[name] = content
        self.content = content
        self.sender = ChunkSender(
            name, lambda at, n: content[at : at + n], self.now, rate, CHUNK, 4
        )

    def restart_receiver(self) -> None:
        self.disk.jobs.clear()
        self.disk.name = None
        self.receiver = ChunkReceiver(self.disk, lambda index: True)

    def put(self, kind: str, raw: bytes) -> None:
        roll = self.random.random()
        if roll < self.loss:
            return
        self.in_flight.append((kind, raw))
        if roll < self.loss * 1.5:
            self.in_flight.append((kind, raw))

    def answer(self, answers: list[AddressedAck]) -> None:
        for _, ack in answers:
            self.put("ack", ack.encode())

    def step(self) -> None:
        """Advances the simulation by 10 ms."""
        self.now += 0.01
        sender = self.sender
        assert sender is not None
        sender.tick(self.now)
        while (chunk := sender.take(self.now)) is not None:
            assert len(chunk.data) <= CHUNK and chunk.offset - sender.received < 4 * CHUNK
            if self.random.random() < self.loss / 3:
                sender.not_sent(chunk)
                break
            self.put("chunk", chunk.encode())
        while self.in_flight and self.random.random() < 0.8:
            at = 0
            if self.loss and self.random.random() >= 0.8:
                at = self.random.randrange(len(self.in_flight))
            kind, raw = self.in_flight.pop(at)
            if kind == "ack":
                sender.on_ack(ChunkAck.decode(raw), self.now)
            else:
                received = Chunk.decode(raw)
                if self.random.random() < self.loss / 3 and received.data:
                    received = replace(received, data=received.data[:-1] + b"!")
                self.answer(self.receiver.on_chunk(1, received, self.now))
        if self.random.random() < 0.7:
            self.answer(self.disk.step(self.receiver))

    def run(self, steps: int = 30_000) -> TransferOutcome:
        assert self.sender is not None
        for _ in range(steps):
            self.step()
            if self.sender.outcome != TransferOutcome.RUNNING:
                break
        return self.sender.outcome


def file(seed: int, size: int, index: int = 50, term: int = 2) -> tuple[SnapshotID, bytes]:
    content = random.Random(seed).randbytes(size)
    return SnapshotID(index, term, seed, size), content


@pytest.mark.quick_cases(20)
@pytest.mark.parametrize("seed", range(60))
def test_file_arrives_intact_over_a_faulty_network(seed: int) -> None:
    net = Net(seed, loss=(seed % 4) * 0.1)
    name, content = file(seed, 1 + seed * 137)
    net.offer(name, content)
    assert net.run() == TransferOutcome.COMPLETE
    assert net.disk.durable[name] == (content, True)
    assert net.receiver.holds(50, 2) and not net.receiver.holds(50, 3)


@pytest.mark.parametrize("seed", range(30))
def test_transfer_resumes_after_either_side_restarts(seed: int) -> None:
    net = Net(seed, loss=0.1)
    name, content = file(seed, 6000)
    net.offer(name, content)
    sent = 0
    for _ in range(4):
        for _ in range(net.random.randrange(200)):
            net.step()
        net.restart_receiver()
        if net.random.random() < 0.5 and net.sender is not None:
            sent += net.sender.sent_bytes
            net.offer(name, content)
    assert net.run() == TransferOutcome.COMPLETE and net.disk.durable[name] == (content, True)


def test_a_resumed_file_is_not_sent_again() -> None:
    net = Net(1, loss=0.0)
    name, content = file(1, 10_000)
    net.disk.durable[name] = (content[:9_000], False)
    net.offer(name, content)
    assert net.run() == TransferOutcome.COMPLETE
    assert net.sender is not None and net.sender.sent_bytes == 1_000
    net.restart_receiver()
    net.offer(name, content)
    assert net.run() == TransferOutcome.COMPLETE and net.sender.sent_bytes == 0


def test_corrupt_file_is_sent_again() -> None:
    net = Net(3, loss=0.0)
    net.disk.flip = True
    name, content = file(3, 9_000)
    net.offer(name, content)
    assert net.run() == TransferOutcome.COMPLETE
    assert not net.disk.flip and net.disk.durable[name] == (content, True)
    assert net.sender is not None and net.sender.sent_bytes > 9_000 and net.sender.setbacks == 1


def test_transfer_fails_if_the_file_is_always_corrupt() -> None:
    net = Net(4, loss=0.0)
    name, content = file(4, 3_000)
    net.offer(name, content)
    net.disk.expected[name] = b"something else"
    assert net.run() == TransferOutcome.FAILED
    assert net.sender is not None and net.sender.setbacks > snapshot_transfer.SETBACKS_MAX


def test_rate_limit_is_respected() -> None:
    net = Net(5, loss=0.0)
    name, content = file(5, 20_000)
    net.offer(name, content, rate=5_000)
    assert net.run() == TransferOutcome.COMPLETE and 3.5 < net.now < 5.0


@pytest.mark.parametrize("chunk_seconds", [0.3, 1.5, 15])
def test_a_slow_link_carries_each_chunk_once(chunk_seconds: float) -> None:
    net = Net(7, loss=0.0)
    name, content = file(7, 20 * CHUNK)
    net.offer(name, content)
    sender, link, free_at = net.sender, deque[tuple[float, Chunk]](), 0.0
    assert sender is not None
    while sender.outcome == TransferOutcome.RUNNING:
        now = net.now = net.now + 0.1
        sender.tick(now)
        while chunk := sender.take(now):
            free_at = max(free_at, now) + chunk_seconds * len(chunk.data) / CHUNK
            link.append((free_at, chunk))
        responses = net.disk.step(net.receiver)
        while link and link[0][0] <= now:
            responses += net.receiver.on_chunk(1, link.popleft()[1], now)
        for _, ack in responses:
            sender.on_ack(ack, now)
    assert (sender.outcome, sender.sent_bytes) == (TransferOutcome.COMPLETE, len(content))
    assert net.now < 1.2 * 20 * chunk_seconds + 1


def test_transfer_times_out_without_a_receiver() -> None:
    sender = ChunkSender(SnapshotID(1, 1, 1, 500), lambda at, n: b"x" * n, 0.0, chunk_bytes=CHUNK)
    asked = 0
    now = 0.0
    while sender.outcome == TransferOutcome.RUNNING:
        now += 0.1
        sender.tick(now)
        asked += sender.take(now) is not None
    assert 19 < now < 21 and 15 < asked < 25


# --- two files --------------------------------------------------------------------------------


def chunk_of(name: SnapshotID, data: bytes = b"", offset: int = 0) -> Chunk:
    return Chunk(*name, offset, 1, crc32c(data), data)


def state_of(answers: list[AddressedAck]) -> ChunkState:
    ((_, ack),) = answers
    return ack.state


def test_newer_file_replaces_an_older_one() -> None:
    disk = Disk(random.Random(1))
    receiver = ChunkReceiver(disk, lambda index: index > 10)
    old, new = SnapshotID(50, 2, 1, 500), SnapshotID(60, 2, 2, 500)
    assert receiver.on_chunk(1, chunk_of(old), 0.0) == []
    disk.step(receiver)
    assert receiver.on_chunk(2, chunk_of(new), 0.1) == []
    assert disk.step(receiver) == [(2, ChunkAck(60, 2, 2, 0, 0, 1, ChunkState.WANTED))]
    assert state_of(receiver.on_chunk(1, chunk_of(old), 0.2)) == ChunkState.UNWANTED
    # The sender of the newer file has gone silent, so another leader's older file is accepted.
    later = snapshot_transfer.STALE_SECONDS + 1
    assert receiver.on_chunk(1, chunk_of(old), later) == []
    assert state_of(disk.step(receiver)) == ChunkState.WANTED
    assert receiver.on_written(new, 100) == [], "events for the previous file must be ignored"
    assert state_of(receiver.on_chunk(1, chunk_of(SnapshotID(9, 1, 3, 5)), 99.0)) == (
        ChunkState.UNWANTED
    )


def test_second_file_with_the_same_index_must_wait() -> None:
    disk = Disk(random.Random(1))
    receiver = ChunkReceiver(disk, lambda index: True)
    first, second = SnapshotID(50, 2, 1, 500), SnapshotID(50, 2, 2, 500)
    receiver.on_chunk(1, chunk_of(first), 0.0)
    disk.step(receiver)
    assert state_of(receiver.on_chunk(2, chunk_of(second), 1.0)) == ChunkState.UNWANTED


def test_claimed_file_is_not_replaced() -> None:
    net = Net(6, loss=0.0)
    name, content = file(6, 1_000)
    net.offer(name, content)
    assert net.run() == TransferOutcome.COMPLETE
    receiver = net.receiver
    receiver.pin()
    newer = chunk_of(SnapshotID(70, 3, 9, 500))
    assert state_of(receiver.on_chunk(2, newer, 1000.0)) == ChunkState.UNWANTED
    assert receiver.holds(50, 2)
    receiver.unpin()
    assert receiver.holds(50, 2)
    receiver.release()
    assert not receiver.holds(50, 2)
    assert receiver.on_chunk(2, newer, 1000.0) == []


def test_out_of_order_and_corrupt_chunks_are_not_written() -> None:
    disk = Disk(random.Random(1))
    receiver = ChunkReceiver(disk, lambda index: True)
    name = SnapshotID(50, 2, 1, 300)
    receiver.on_chunk(1, chunk_of(name), 0.0)
    disk.step(receiver)
    assert state_of(receiver.on_chunk(1, chunk_of(name, b"b" * 100, 100), 0.0)) == 0
    bad = replace(chunk_of(name, b"a" * 100), crc=1)
    assert state_of(receiver.on_chunk(1, bad, 0.0)) == ChunkState.WANTED
    assert disk.jobs == [] and receiver.corrupted == 1


# --- layouts ----------------------------------------------------------------------------------


def test_layouts() -> None:
    chunk = Chunk(1, 2, 3, 500, 7, 8, 9, b"abc")
    assert Chunk.decode(chunk.encode()) == chunk
    with pytest.raises(DecodeError, match="beyond"):
        Chunk.decode(replace(chunk, offset=498).encode())
    ack = ChunkAck(1, 2, 3, 4, 5, 6, ChunkState.COMPLETE)
    assert ChunkAck.decode(ack.encode()) == ack
    footer = SnapshotFooter(crc32c(bytes(4096)), 5, 2, 1, 3, 4096)
    raw = footer.encode()
    assert raw[:16].hex() == "4b564e534e415031" + "04000000" + raw[12:16].hex()
    assert decode_footer(raw) == footer
    for at in range(len(raw)):
        with pytest.raises(DecodeError, match="not the tail" if at < 8 else "CRC"):
            decode_footer(raw[:at] + bytes([raw[at] ^ 1]) + raw[at + 1 :])
