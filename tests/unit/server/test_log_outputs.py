"""Where the server log goes: --log-outputs, in both formats."""

import json
import logging
import multiprocessing
import os
import subprocess
import sys
import time
import warnings
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvnode.base.errors import ConfigError
from kvnode.config.loader import load_config
from kvnode.config.node_config import Config, LogRotation
from kvnode.server.log_outputs import LogFile, log_handler, set_up_log
from tests.support.servers.node import CLI


@pytest.fixture(autouse=True)
def root() -> Iterator[logging.Logger]:
    """Yields the root logger and restores it afterwards."""
    logger = logging.getLogger()
    handlers, level = list(logger.handlers), logger.level
    yield logger
    for handler in logger.handlers:
        if handler not in handlers:
            handler.close()
    logger.handlers[:] = handlers
    logger.setLevel(level)
    logging.captureWarnings(False)


@pytest.mark.parametrize(
    ("output", "stream"),
    [("default", "stderr"), ("stderr", "stderr"), ("stdout", "stdout"),
     ("systemd/journal", "stderr")],
)  # fmt: skip
def test_streams(output: str, stream: str) -> None:
    handler = log_handler(output)
    assert isinstance(handler, logging.StreamHandler)
    assert handler.stream is getattr(sys, stream)


def test_only_the_journal_gets_priorities(
    root: logging.Logger, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    journal = os.fstat(sys.stderr.fileno())
    monkeypatch.setenv("JOURNAL_STREAM", f"{journal.st_dev}:{journal.st_ino}")
    set_up_log(Config(log_outputs=("stdout", "stderr"), log_format="console", log_level="debug"))
    for log in (root.debug, root.info, root.warning, root.error):
        log("one line")
    root.critical("two\nlines")
    plain, prefixed = (text.splitlines() for text in capfd.readouterr())
    assert prefixed == [f"<{level}>{line}" for level, line in zip("764322", plain, strict=True)]


@pytest.mark.parametrize("flag", ["--heartbeat-interval", "--log-outputs"])
def test_an_error_before_the_log_exists_has_its_priority_in_the_journal(
    flag: str, tmp_path: Path
) -> None:
    journal = tmp_path / "journal"
    with journal.open("w") as stream:
        variables = {"JOURNAL_STREAM": f"{journal.stat().st_dev}:{journal.stat().st_ino}"}
        words = *CLI, "serve", f"{flag}=/dev/null/wrong"
        subprocess.run(words, env=os.environ | variables, cwd=tmp_path, stderr=stream, timeout=60)
    assert "/dev/null/wrong" in journal.read_text()
    assert all(line.startswith("<3>") for line in journal.read_text().splitlines())


def test_files_are_appended_to(tmp_path: Path, root: logging.Logger) -> None:
    first, other = tmp_path / "one.log", tmp_path / "other.log"
    first.write_text("kept\n")
    set_up_log(Config(log_outputs=(str(first), str(other)), log_format="json", log_level="warn"))
    root.info("not said")
    root.warning("said", extra={"fields": {"n": 1}})
    kept, line = first.read_text().splitlines()
    assert kept == "kept"
    record = json.loads(line)
    assert (record["level"], record["msg"], record["n"]) == ("warn", "said", 1)
    assert other.read_text().splitlines() == [line]


def test_the_warning_of_a_library_is_a_record(tmp_path: Path) -> None:
    file = tmp_path / "log"
    set_up_log(Config(log_outputs=(str(file),), log_format="json"))
    warnings.warn("a short key", stacklevel=1)
    assert "a short key" in json.loads(file.read_text())["msg"]


def test_a_file_that_cannot_be_opened_raises_os_error(tmp_path: Path) -> None:
    with pytest.raises(OSError, match="No such file"):
        set_up_log(Config(log_outputs=(str(tmp_path / "none" / "x"),)))


def test_every_etcd_log_level_is_accepted(root: logging.Logger) -> None:
    levels = []
    for level in ("debug", "INFO", "warn", "warning", "error", "panic", "fatal"):
        set_up_log(load_config([f"--log-level={level}"], {}).config)
        levels.append(root.level)
    assert levels == [10, 20, 30, 30, 40, 50, 50]


def test_the_log_file_is_reopened_after_a_rename(tmp_path: Path, root: logging.Logger) -> None:
    """logrotate renames the file without sending a signal."""
    file = tmp_path / "kvnode.log"
    set_up_log(Config(log_outputs=(str(file),), log_format="console"))
    root.warning("before")
    file.rename(tmp_path / "old")
    root.warning("after")
    assert "before" in (tmp_path / "old").read_text()
    assert "after" in file.read_text()


def _write(path: str, rotation: LogRotation, word: str) -> None:
    handler = LogFile(path, rotation)
    for number in range(LINES):
        handler.handle(logging.makeLogRecord({"msg": f"{word} {number}"}))


LINES = 500


@pytest.mark.slow(seconds=20)
def test_processes_rotate_a_file_together(tmp_path: Path) -> None:
    """No line is lost or written to a file that is already full."""
    path = str(tmp_path / "kvnode.log")
    words = ["one", "two", "three"]
    context = multiprocessing.get_context("spawn")
    writers = [
        context.Process(target=_write, args=(path, LogRotation(1000), word)) for word in words
    ]
    for writer in writers:
        writer.start()
    for writer in writers:
        writer.join()
    files = sorted(tmp_path.glob("kvnode*.log"))
    assert len(files) > 5
    assert max(file.stat().st_size for file in files) < 1000 + 100
    lines = [line for file in files for line in file.read_text().splitlines()]
    assert sorted(lines) == sorted(f"{word} {n}" for word in words for n in range(LINES))


def test_old_files_are_deleted(tmp_path: Path) -> None:
    path = tmp_path / "kvnode.log"
    for name, age_days in (("kvnode-2020-01-01T00-00-00.000.log", 3), ("kvnode-other.log", 9)):
        (tmp_path / name).write_text("")
        os.utime(tmp_path / name, (time.time() - age_days * 86400,) * 2)
    _write(str(path), LogRotation(1000, age_days=2), "x")
    assert not (tmp_path / "kvnode-2020-01-01T00-00-00.000.log").exists()
    _write(str(path), LogRotation(1000, backups=2), "x")
    assert len(list(tmp_path.glob("kvnode-2*.log"))) == 2
    assert (tmp_path / "kvnode-other.log").exists()


def test_rotation_is_configured_as_in_etcd() -> None:
    text = '--log-rotation-config-json={"MaxSize": 5, "maxbackups": 3, "compress": true}'
    assert load_config([text], {}).config.rotation() is None
    loaded = load_config([text, "--enable-log-rotation"], {})
    assert loaded.config.rotation() == LogRotation(5 << 20, backups=3)
    assert load_config(["--enable-log-rotation"], {}).config.rotation() == LogRotation(100 << 20)
    for wrong in ("{", "[]", '{"maxsize": "x"}'):
        with pytest.raises(ConfigError, match="must be a JSON object"):
            load_config(["--enable-log-rotation", f"--log-rotation-config-json={wrong}"], {})
