"""`kvnode conformance` as its users run it. tests/ecosystem runs all cases on all bindings."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from kvnode.cli.main import run
from tests.support.servers.node import ROOT

REQ_CLIENT = """
import json, zmq
socket = zmq.Context().socket(zmq.REQ)
socket.connect(json.loads(input())["endpoints"][0])
socket.send(b"KVN1\\1" + bytes(27))
socket.recv()
"""


@pytest.mark.smoke
def test_python_client_passes(capsys: pytest.CaptureFixture[str]) -> None:
    adapter = [sys.executable, str(ROOT / "examples" / "conformance_adapter.py")]
    cases = "resending/lost-response,watch/resume-after-event,curve/wrong-proof"
    assert run(["conformance", "--case", cases, "--", *adapter]) == 0, capsys.readouterr()
    assert capsys.readouterr().out.endswith("3 passed, 0 failed\n")


@pytest.mark.slow(seconds=15)
def test_cases_of_undeclared_parts_are_skipped(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    text = (ROOT / "examples" / "conformance_adapter.py").read_text()
    (tmp_path / "adapter.py").write_text(text.replace("parts=PARTS", 'parts=["range"]'))
    cases = "login/password,login/wrong-password,watch/events,prefixes/empty,unknown/opcode"
    cases += ",curve/wrong-proof"
    adapter = [sys.executable, str(tmp_path / "adapter.py")]
    assert run(["conformance", "--case", cases, "--", *adapter]) == 0
    summary = "2 passed, 0 failed, 4 skipped (no curve, login, watch)\n"
    assert capsys.readouterr().out.endswith(summary)


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize(
    ("program", "explanation"),
    [
        pytest.param(REQ_CLIENT, "from a DEALER socket, one frame of 32 bytes", id="REQ"),
        pytest.param(
            "print('hi'); input(); input()",
            "write logs to standard error",
            marks=pytest.mark.slow(seconds=10),
            id="noise",
        ),
        pytest.param(
            "import no_such_binding",
            "No module named 'no_such_binding'",
            marks=pytest.mark.slow(seconds=10),
            id="crash",
        ),
    ],
)
def test_mistake(program: str, explanation: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["conformance", "--case=framing/refusal", "--", sys.executable, "-c", program]) == 1
    assert explanation in capsys.readouterr().out


@pytest.mark.parametrize(
    ("words", "explanation"),
    [
        ([], "must follow --"),
        (["--case=wach", "--", "true"], 'no case or group "wach"'),
        (["--", "node adapter.js"], 'can\'t run "node adapter.js"'),
    ],
)
def test_usage(words: list[str], explanation: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["conformance", *words]) != 0
    assert explanation in capsys.readouterr().err


@pytest.mark.slow(seconds=10)
@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM])
def test_interruption_leaves_nothing(tmp_path: Path, signum: int) -> None:
    adapter = ["sh", "-c", "echo $$ >&2; exec sleep 600"]
    # A background job ignores SIGINT. `preexec_fn` would fork, which grpcio's threads can crash.
    python = ["env", "--default-signal=INT", sys.executable]
    with subprocess.Popen(
        [*python, "-m", "kvnode", "conformance", "--trace", "--", *adapter],
        stdout=subprocess.PIPE,
        text=True,
        env=os.environ | {"TMPDIR": str(tmp_path)},
    ) as process:
        pid = next(line.split()[1] for line in process.stdout if "stderr" in line)
        process.send_signal(signum)
        assert process.wait() == (-signum if signum == signal.SIGINT else 5)
    assert not Path("/proc", pid).exists()
    assert list(tmp_path.iterdir()) == []
