"""Measures saving and restoring a snapshot of --keys keys of 1 KB, and the effect on puts.

Each side uses its own tools: etcdctl and etcdutl, or `kvnode snapshot`. A restore is timed until
the server is ready for clients. Memory is the larger of the command's peak and the growth of the
serving process, including mapped files. Puts are timed during back-to-back saves.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import re
import subprocess
import time
from pathlib import Path
from typing import NamedTuple

from bench import common, peers, tails
from bench.common import Row, Sample
from tests.support.etcd import Etcd, find
from tests.support.node import CLI, Node
from tests.support.process import cpu_seconds

VALUE_BYTES = 1024
MEMORY_BYTES = 200_000_000
POLL_SECONDS = 0.01
MB = 1_000_000
_PEAK = re.compile(r"VmHWM:\s*(\d+) kB")


class Usage(NamedTuple):
    """The time and memory that a command used."""

    seconds: float
    cpu: float
    peak_bytes: int


def _peak(pid: int) -> int:
    """Returns the peak resident bytes of a process, or 0 if it has exited."""
    with contextlib.suppress(OSError):
        if found := _PEAK.search(Path(f"/proc/{pid}/status").read_text()):
            return int(found[1]) * 1024
    return 0


def _run(*words: str | Path) -> Usage:
    begun, cpu, peak = time.monotonic(), 0.0, 0
    with subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE,
                          env=os.environ | {"PYTHONPATH": str(common.ROOT)}) as process:
        while process.poll() is None:
            cpu, peak = max(cpu, cpu_seconds(process.pid)), max(peak, _peak(process.pid))
            time.sleep(POLL_SECONDS)
        assert process.stderr is not None
        if process.returncode:
            raise RuntimeError(f"{words}: {process.stderr.read().decode()}")
    return Usage(time.monotonic() - begun, cpu, peak)


def _save(server: Etcd | Node, path: Path) -> Usage:
    if isinstance(server, Etcd):
        program = find("etcdctl")
        assert program is not None
        return _run(program, "--endpoints", server.endpoint, "snapshot", "save", path)
    return _run(*CLI, "--endpoints", f"http://{server.address}", "snapshot", "save", path)


def _measured_save(server: Etcd | Node, path: Path, memory: list[Sample]) -> Sample:
    # Ignore the applier, whose scrubbing maps pages whether or not a save is running.
    pid = server.pid if isinstance(server, Etcd) else server.process_ids()["gateway-0"]
    cpu = server.cpu_seconds()
    Path(f"/proc/{pid}/clear_refs").write_text("5")      # resets the peak
    before = _peak(pid)
    ran = _save(server, path)
    rise = _peak(pid) - before
    memory.append(Sample(max(rise, ran.peak_bytes) / MB, note=f"server +{rise / MB:.0f}, command "
                         f"{ran.peak_bytes / MB:.0f} MB"))
    return Sample(ran.seconds, server.cpu_seconds() - cpu, ran.cpu, memory[-1].note)


def _restore(args: argparse.Namespace, side: str, path: Path, memory: list[Sample]) -> Sample:
    with peers.folder(args) as where:
        server = peers.etcd(where) if side == "etcd" else peers.node(args, where)
        if side == "etcd":
            program = find("etcdutl")
            assert program is not None
            command: list[str | Path] = [program]
        else:
            command = [*CLI]
        ran = _run(*command, "snapshot", "restore", path, "--data-dir", server.data_dir)
        with server:
            memory.append(Sample(ran.peak_bytes / MB))
            return Sample(ran.seconds + server.ready_seconds, server.cpu_seconds(), ran.cpu,
                          f"restore {ran.seconds:.2f} s, {ran.peak_bytes / MB:.0f} MB")


def _puts(args: argparse.Namespace, server: Etcd | Node, path: Path) -> Sample:
    """Measures put p99 during back-to-back saves."""
    def saves() -> float:
        begun = time.monotonic()
        until = begun + max(args.seconds, tails.SECONDS_MIN) - 2 * tails.FIRE_AFTER_SECONDS
        while time.monotonic() < until:
            _save(server, path)
        return time.monotonic() - begun

    return tails.paced(args, server, tails.SMALL_KEYS, saves)


def rows(args: argparse.Namespace) -> list[Row]:
    """Returns the rows for saving, put latency, restoring and memory."""
    saving: dict[str, list[Sample]] = {side: [] for side in common.SIDES}
    restoring: dict[str, list[Sample]] = {side: [] for side in common.SIDES}
    with peers.folder(args) as where, peers.loaded(args, args.keys, VALUE_BYTES) as servers:
        files = {side: where / f"{side}.db" for side in servers}
        time.sleep(tails.SETTLE_SECONDS)    # let the preload's write-back finish first
        saved = common.interleave(args, {
            side: lambda _, side=side: _measured_save(servers[side], files[side], saving[side])
            for side in servers})
        puts = common.interleave(args, {
            side: lambda _, side=side: _puts(args, servers[side], where / "again.db")
            for side in servers})
        for server in servers.values():
            server.stop()
        restored = common.interleave(args, {
            side: lambda _, side=side: _restore(args, side, files[side], restoring[side])
            for side in servers})
    size = f"{args.keys:,} keys of 1 KB"
    return [
        Row(f"snapshot save, {size}", "s", 1.5, 1, False, **saved),
        Row("put p99 at 1,000/s during saves", "ms", 1, 0.5, False, **puts),
        Row(f"snapshot file to serving member, {size}", "s", 1, 0.5, False, **restored),
        *(Row(f"memory of {what}, against 200 MB", "MB", 1, 0.5, False, **memory,
              ratios=[sample.value * MB / MEMORY_BYTES for sample in memory["kvnode"]])
          for what, memory in (("save", saving), ("restore", restoring))),
    ]


if __name__ == "__main__":
    common.script(__doc__.splitlines()[0], rows)
