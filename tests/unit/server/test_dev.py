"""`kvnode dev` without starting processes: its folder, ports, errors and output."""

import asyncio
import json
import os
import signal
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from kvnode.base.errors import CallerError
from kvnode.cli.main import run as run_command
from kvnode.config.loader import load_config
from kvnode.server import dev
from tests.support.servers.process import free_base_port
from tests.support.waiting import async_wait_until


@pytest.fixture
def base() -> int:
    return free_base_port(80)


@pytest.fixture
def opened() -> Iterator[list[int]]:
    locks: list[int] = []
    yield locks
    for lock in locks:
        os.close(lock)


def plan(folder: Path, nodes: int | None = None, port: int | None = None) -> dev.ClusterPlan:
    """Returns the folder's plan and releases its lock."""
    made, lock = dev.open_plan(folder, nodes, port)
    os.close(lock)
    return made


def test_a_folder_keeps_its_cluster(tmp_path: Path, base: int) -> None:
    folder = tmp_path / "below" / "dev.kvnode"
    made = plan(folder, 2, base)
    assert plan(folder) == made == plan(folder, 2, base)
    assert json.loads((folder / "dev.json").read_text()) == {
        "format": 1, "nodes": 2, "base_port": base, "token": made.token,
    }  # fmt: skip
    assert plan(tmp_path / "other", 2, base).token != made.token
    for wanted in ({"nodes": 3}, {"port": base + 1}):
        with pytest.raises(CallerError, match=r"was created with --(nodes 2|base-port)"):
            plan(folder, **wanted)


def test_member_flags_form_a_valid_configuration(tmp_path: Path, base: int) -> None:
    made = plan(tmp_path / "x", 3, base)
    for number in range(3):
        config = load_config([*made.flags(number), *made.bootstrap_flags()], {}).config
        assert config.name == f"n{number + 1}"
        assert list(config.cluster_members()) == ["n1", "n2", "n3"]
        again = load_config(made.flags(number), {}).config
        assert again.listen_zmq_urls == (f"tcp://127.0.0.1:{base + number * 10 + 3}",)
        assert "--gateways=1" in made.flags(number)
        assert again.data_dir == str(tmp_path / "x" / config.name)
    assert len(set(made.ports())) == 9


def test_a_foreign_folder_is_refused(tmp_path: Path, base: int, opened: list[int]) -> None:
    (tmp_path / "notes.txt").write_text("mine")
    with pytest.raises(CallerError, match="contains unrelated files"):
        plan(tmp_path)
    with pytest.raises(CallerError, match=r"can't use .*notes\.txt as --data-dir"):
        plan(tmp_path / "notes.txt")
    folder = tmp_path / "d"
    opened.append(dev.open_plan(folder, 1, base)[1])
    with pytest.raises(CallerError, match="is in use by another `kvnode dev`"):
        plan(folder)
    corrupted = tmp_path / "e"
    corrupted.mkdir()
    for text, message in (
        ("{", "is corrupt"),
        ("{}", "is corrupt"),
        ('{"format": 2}', "has format 2, .* up to 1"),
        ('{"format": 0}', "has format 0, .* only format 1"),
    ):
        (corrupted / "dev.json").write_text(text)
        with pytest.raises(CallerError, match=message):
            plan(corrupted)


def test_ports_in_use(tmp_path: Path, base: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dev, "CLIENT_PORT", base)
    monkeypatch.setattr(dev, "BASE_STEP", 30)
    assert plan(tmp_path / "a", 3).base_port == base
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", base + 11))
        taken.listen()
        # No port was requested explicitly, so another base port is chosen.
        assert plan(tmp_path / "b", 3).base_port == base + 30
        for folder, port in (("c", base), ("a", None)):
            with pytest.raises(CallerError, match=f"port {base + 11} is in use"):
                plan(tmp_path / folder, 3, port)
        monkeypatch.setattr(dev, "BASES_MAX", 1)
        with pytest.raises(CallerError, match="no free ports"):
            plan(tmp_path / "f", 3)
    with pytest.raises(CallerError, match="need ports up to 65543"):
        plan(tmp_path / "g", 2, 65530)
    assert plan(tmp_path / "a").base_port == base


@pytest.mark.parametrize("restarts", [False, True])
def test_restarted_members_count_as_running(
    tmp_path: Path, base: int, restarts: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    async def kill_each_member(listeners: ExitStack) -> int:
        cluster = plan(tmp_path, 3, base)
        events: dev.Events = asyncio.Queue()
        reporter = asyncio.create_task(dev._report_events(3, events))
        for _ in range(3):
            events.put_nowait(dev.MemberReady())
        for number in range(3):
            events.put_nowait(dev.MemberExited(dev.MemberProcess(cluster, number, [], events), -9))
            await async_wait_until(events.empty)
            if restarts:
                address = dev.HOST, base + number * dev.PORT_STEP
                listeners.enter_context(socket.create_server(address))
        events.put_nowait(signal.SIGINT)
        return await reporter

    with ExitStack() as listeners:
        status = asyncio.run(kill_each_member(listeners))
    log = capsys.readouterr().err
    if restarts:
        assert status == 0 and "quorum" not in log
        assert log.count("2 of 3 members are left") == log.count("is still running") == 3
    else:
        assert status == 1 and "1 of 3 members are left, too few for a quorum" in log


def test_output_is_split_into_lines() -> None:
    lines: list[str] = []
    stream = dev.LineSplitter(lines.append)
    for data in (b"one\ntw", b"o\n\n", b"\xff"):
        stream.feed(data)
    assert lines == ["one", "two", ""]
    stream.end()
    stream.end()
    assert lines[3:] == ["�"]
    stream.feed(b"x" * (dev.LINE_BYTES_MAX + 1))
    assert len(lines[4]) == dev.LINE_BYTES_MAX + 1 and not stream.rest


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--nodes 0", 'for "--nodes" flag: value out of range'),
        ("--nodes 8", 'for "--nodes" flag: value out of range'),
        ("--base-port 70000", 'for "--base-port" flag: value out of range'),
        ("--name x", "unknown flag: --name"),
        ("-- --name=x", "--name is set by `kvnode dev` itself"),
        ("-- -log-outputs stdout", "--log-outputs is set by `kvnode dev` itself"),
    ],
)
def test_refused_command_lines(
    arguments: str, message: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run_command(["dev", "--data-dir", str(tmp_path / "x"), *arguments.split()]) == 128
    assert message in capsys.readouterr().err
    assert not (tmp_path / "x").exists()
