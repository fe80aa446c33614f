"""`make bench-wide` measures all its rows, and notices a wrong answer."""

from pathlib import Path

import pytest

from bench.wide.__main__ import main
from bench.wide.dataset import Dataset
from tests.support.servers.etcd import require


def run(folder: Path, *arguments: str) -> int:
    require("etcd")
    return main(["--keys=1000", "--seconds=0.01", f"--dir={folder}", *arguments])


@pytest.mark.slow(seconds=180)
@pytest.mark.parametrize("flags", [[], ["--secure"]])
def test_the_servers_and_the_commands_give_the_right_answers(
    tmp_path: Path, flags: list[str]
) -> None:
    assert run(tmp_path, "^(?!Client)", *flags) == 0


@pytest.mark.clients(seconds=180)
def test_the_clients_give_the_right_answers(tmp_path: Path) -> None:
    assert run(tmp_path, "^Client") == 0


@pytest.mark.slow(seconds=30)
def test_a_missing_key_fails_the_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for name in ("lists", "tree"):
        whole = getattr(Dataset, name)
        monkeypatch.setattr(Dataset, name, lambda data, whole=whole: list(whole(data))[:-1])
    assert run(tmp_path, ": long list, 1", "^Command: get$", "^gRPC: get, 1") == 1
    printed = capsys.readouterr()
    assert printed.err.count("WrongAnswerError: ") == 4
    assert printed.out.endswith("Failed: 4.\n")
