"""Measures the CPU time that one member spends on watches."""

from __future__ import annotations

import socket
import struct
import time
from collections.abc import Iterator
from contextlib import suppress

from bench.harness.rows import Options, Row
from bench.harness.servers import SIDES, alternate, running
from kvnode.proto import rpc_pb2
from tests.faults.memory.greedy_client import PREFACE, data, h2_frame, head

STREAMS = 10_000
PROGRESS_SECONDS = 5
NOTIFICATION_BYTES = 40  # about, with its framing
WINDOW_UPDATE = 8  # the type of an HTTP/2 frame


def read_for(connection: socket.socket, seconds: float) -> int:
    """Returns the number of bytes that arrive."""
    time.sleep(seconds)
    size = 0
    with suppress(BlockingIOError):
        while chunk := connection.recv(1 << 20, socket.MSG_DONTWAIT):
            size += len(chunk)
    return size


def idle_percent(options: Options, name: str) -> float:
    """Returns a new member's use of a core, while its streams get only progress notifications."""
    create = rpc_pb2.WatchCreateRequest(key=b"idle", progress_notify=True)
    request = rpc_pb2.WatchRequest(create_request=create).SerializeToString()
    flags = [f"--watch-progress-notify-interval={PROGRESS_SECONDS}s"]
    with (
        running(options, name, flags=flags) as side,
        socket.create_connection(("127.0.0.1", side.node.port)) as connection,
    ):
        connection.sendall(PREFACE + h2_frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", 1 << 30)))
        for stream in range(1, 2 * STREAMS, 2):  # over a whole interval, as real clients arrive
            headers = head(stream, "/etcdserverpb.Watch/Watch")
            connection.sendall(headers + data(stream, request, end=False))
            read_for(connection, PROGRESS_SECONDS / STREAMS)
        read_for(connection, 1)
        started, cpu_before = time.monotonic(), side.node.cpu_seconds()
        size = sum(read_for(connection, PROGRESS_SECONDS / 50) for _ in range(100))
        if size < STREAMS * NOTIFICATION_BYTES:
            raise RuntimeError(f"{name}: only {size} bytes of notifications in two intervals")
        return 100 * (side.node.cpu_seconds() - cpu_before) / (time.monotonic() - started)


def idle_streams(options: Options) -> Iterator[Row]:
    baseline, kvnode = alternate(options.rounds, SIDES, lambda name: idle_percent(options, name))
    name = f"CPU for {STREAMS:,} streams with progress every {PROGRESS_SECONDS} s"
    yield Row(name, "%", baseline, kvnode, higher=False)
