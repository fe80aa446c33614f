"""A command that SIGINT cuts short dies of it, so that a shell ends its loop."""

import os
import shlex
import signal
import socket
import subprocess
from contextlib import contextmanager, suppress

import pytest

from kvnode import Client
from tests.support.clients.commands import KVNODE
from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.full

WITH_SIGINT = "env", "--default-signal=INT"  # pytest may run in the background
WAITS = "echo ready; exec sleep 600"


@contextmanager
def started(*words, **options):
    pipes = dict.fromkeys(("stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(
        [*WITH_SIGINT, *words], text=True, start_new_session=True, **pipes, **options
    ) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


@contextmanager
def waiting_for_a_response(words_for, **options):
    """Starts a command for an endpoint that never answers, and waits until it has connected."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(SECONDS_MAX)
        flags = f"--endpoints=127.0.0.1:{listener.getsockname()[1]}", "--command-timeout=600s"
        with started(*words_for([*KVNODE, *flags]), **options) as process, listener.accept()[0]:
            yield process


def stop(process, number):
    os.killpg(process.pid, number)
    out, err = process.communicate(timeout=SECONDS_MAX)
    return process.returncode, out, err


@pytest.mark.parametrize(
    ("command", "after_sigterm"),
    [
        ("put a 1", None),
        ("lock a -- true", 5),
        ("render a.j2 a.txt --prefix /a/", 5),
        pytest.param("ui --port=0 --no-browser", 5, marks=pytest.mark.slow(seconds=5)),
        *(
            pytest.param(command, None, marks=pytest.mark.slow(seconds=5))
            for command in (
                "get a",
                "watch a",
                "elect a b",
                "lease keep-alive 1",
                "snapshot save a.db",
                "exec --prefix /a/ -- true",
                "import a.env --prefix /a/",
                "diff a.env --prefix /a/",
                "export --prefix /a/",
                "status",
            )
        ),
    ],
)
def test_a_waiting_command(tmp_path, command, after_sigterm):
    (tmp_path / "a.env").write_text("a=1\n")
    (tmp_path / "a.j2").write_text("a")
    endings = {signal.SIGINT: -signal.SIGINT}
    if after_sigterm:
        endings[signal.SIGTERM] = after_sigterm
    for number, expected in endings.items():
        with waiting_for_a_response(lambda kv: [*kv, *command.split()], cwd=tmp_path) as process:
            status, _, err = stop(process, number)
        assert status == expected and err.startswith("Error: interrupted"), err


def test_a_shells_loop_ends():
    def loop(kv):
        return "bash", "-c", f"for each in test prod; do {shlex.join(kv)} put a 1; echo next; done"

    with waiting_for_a_response(loop) as process:
        assert stop(process, signal.SIGINT)[:2] == (-signal.SIGINT, "")


def test_the_reader_of_the_error_may_be_gone():
    with waiting_for_a_response(lambda kv: [*kv, "get", "a"]) as process:
        process.stderr.close()
        process.send_signal(signal.SIGINT)
        assert process.wait(SECONDS_MAX) == -signal.SIGINT


def test_a_containers_first_process_exits_with_130():
    unshare = "unshare", "--map-root-user", "--pid", "--fork"
    if subprocess.run([*unshare, "true"], capture_output=True).returncode:
        pytest.skip("it needs a PID namespace")
    with waiting_for_a_response(lambda kv: [*unshare, *kv, "get", "a"]) as process:
        assert stop(process, signal.SIGINT) == (130, "", "Error: interrupted\n")


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        (WAITS, -signal.SIGINT),
        ("trap 'exit 130' INT; echo ready; while :; do sleep 0.1; done", -signal.SIGINT),
        ("trap 'exit 3' INT; echo ready; while :; do sleep 0.1; done", 3),
    ],
)
def test_lock_ends_like_its_command(node, script, expected):
    words = "lock", "ctrl-c", f"--endpoints={node.endpoint}", "--", "sh", "-c", script
    with started(*KVNODE, *words) as process:
        assert process.stdout.readline() == "ready\n"
        assert stop(process, signal.SIGINT)[0] == expected
    with Client(node.endpoint, SECONDS_MAX) as client:
        assert not client.range("ctrl-c", prefix=True).count


def test_lock_passes_on_a_130_without_a_signal(node):
    words = "lock", "ctrl-c", f"--endpoints={node.endpoint}", "--", "sh", "-c", "exit 130"
    with started(*KVNODE, *words) as process:
        assert process.wait(SECONDS_MAX) == 130
