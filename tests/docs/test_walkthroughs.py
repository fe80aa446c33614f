"""Follows the tutorial and its like from top to bottom, as a reader does, and checks the output.

In a `console` block, `...` stands for any text. A command that keeps running gets a terminal of its
own, and the comment `<!-- Ctrl-C -->` stops the newest of those. Commands run as they are written,
but with free ports, and with the IDs that earlier commands have printed.
"""

import os
import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.checkers.pages import CONSOLE, PYTHON, TIME, commands_in
from tests.support.paths import ROOT
from tests.support.plugins.skips import need_programs
from tests.support.servers.process import Server, free_base_port, move_ports
from tests.support.waiting import wait_until

PAGES = [
    "tutorial.md",
    "index.md",
    "guides/install.md",
    "guides/keys.md",
    *(
        f"concepts/{page.name}"
        for page in sorted(ROOT.glob("docs/concepts/*.md"))
        if page.name != "index.md"
    ),
]
STEP = re.compile(f"{CONSOLE.pattern}|{PYTHON.pattern}|<!-- Ctrl-C -->", re.S | re.M)
KEEPS_RUNNING = re.compile(r"kvnode (serve|dev|watch|.* --follow)\b")
MAY_LAG = re.compile(r"cat |kvnode get ")
"""These show what happens in the background, so they are repeated until their output is right."""
CLIENT_PORT, PORT_COUNT = 2379, 30
SECONDS_MAX = 60

VARYING = {
    r"^\.\.\.\n": r"(?:.*\n)*?",
    r"\.\.\.": r"(?s:.*)",
    TIME.pattern: TIME.pattern,
    r"\d{4}-\d\d-\d\dT\S+": r"\d{4}-\d\d-\d\dT\S+",  # a time, or the name of a backup
    r"--digest \w{6}": r"--digest \w{6}",
    r"\b[0-9a-f]{16}\b": r"([0-9a-f]+)",  # the ID of a lease or a cluster
    r"\b2762\d$": r"(\d+)",  # a process ID
}
"""What a page shows, and what may be printed in its place. A group captures an ID."""
EXAMPLE_ID = re.compile(r"\b(?:[0-9a-f]{16}|2762\d)\b")


def pattern_of(shown: str) -> str:
    """Returns a regular expression for the output that a page shows."""
    pattern = ""
    for part in re.split(f"({'|'.join(VARYING)})", shown, flags=re.M):
        fitting = [printed for example, printed in VARYING.items() if re.fullmatch(example, part)]
        pattern += fitting[0] if fitting else re.escape(part)
    return pattern


class Reader:
    """Someone with several terminals in one folder."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.port = free_base_port(PORT_COUNT)
        self.ports = {CLIENT_PORT + step: self.port + step for step in range(PORT_COUNT)}
        self.real_ids: dict[str, str] = {}
        self.running: list[Server] = []
        self.variables = {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "no_proxy": "*",
            "KVNODE_ENDPOINTS": f"127.0.0.1:{self.port}",
            "KVNODE_COMMAND_TIMEOUT": "30s",
        }

    def enter(self, command: str, shown: str) -> None:
        """Runs a command. Fails unless it prints what the page shows."""
        command = EXAMPLE_ID.sub(lambda found: self.real_ids[found[0]], command)
        command, shown = move_ports(command, self.ports), move_ports(shown, self.ports)
        print(f"$ {command}")
        if KEEPS_RUNNING.match(command):
            found = self.start(command, shown)
        elif MAY_LAG.match(command):
            found = wait_until(lambda: self.run(command, shown), shown, SECONDS_MAX, pause=0.5)
        else:
            found = self.run(command, shown)
        assert found, f"the page shows:\n{shown}"
        self.real_ids.update(zip(EXAMPLE_ID.findall(shown), found.groups(), strict=True))

    def run(self, command: str, shown: str) -> re.Match[str] | None:
        done = subprocess.run(
            ["bash", "-c", command],
            cwd=self.folder,
            env=os.environ | self.variables,
            text=True,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=SECONDS_MAX,
        )
        print(f"{done.stdout}[exit status {done.returncode}]")
        should_fail = shown.startswith("Error") or command.startswith("kvnode diff")
        if (done.returncode != 0) != should_fail:
            return None
        return re.fullmatch(pattern_of(shown), done.stdout)

    def start(self, command: str, shown: str) -> re.Match[str] | None:
        """Starts a command in a new terminal, and waits for the output that the page shows."""
        if command.startswith("kvnode serve"):
            command += f" --listen-client-urls http://127.0.0.1:{self.port}"
            shown += "...ready to serve client requests"
        elif command.startswith("kvnode dev"):
            command += f" --base-port {self.port}"
        pattern, lines = re.compile(pattern_of(shown)), []

        def is_ready(line: str) -> bool:
            lines.append(line)
            return pattern.match("".join(lines)) is not None

        terminal = Server(
            ["bash", "-c", f"cd {shlex.quote(str(self.folder))} && exec {command}"],
            is_ready,
            self.variables,
        )
        terminal.start()
        self.running.append(terminal)
        return pattern.match("".join(lines))

    def press_ctrl_c(self) -> None:
        """Sends SIGTERM, because a test run in the background inherits an ignored SIGINT."""
        os.kill(self.running[-1].pid, signal.SIGTERM)
        self.running[-1].wait_end()
        self.running.pop()

    def follow(self, text: str) -> None:
        if not re.search(r"^\$ kvnode (serve|dev)", text, re.M):  # the page assumes a new node
            self.enter("kvnode serve", "")
        for block, program, printed in STEP.findall(text):
            if block:
                for command, shown in commands_in(block):
                    self.enter(command, shown)
            elif program:
                self.enter(shlex.join(["python", "-c", program]), printed)
            else:
                self.press_ctrl_c()


@pytest.mark.slow(seconds=40)
@pytest.mark.parametrize("page", PAGES)
def test_commands_print_what_the_page_shows(page: str, tmp_path: Path) -> None:
    text = (ROOT / "docs" / page).read_text()
    assert CONSOLE.search(text)
    if "$ curl" in text:
        need_programs("curl")
    reader = Reader(tmp_path)
    try:
        reader.follow(text)
    finally:
        for terminal in reader.running:
            terminal.kill()


@pytest.mark.parametrize(
    ("shown", "printed", "fits"),
    [
        ("a\n...\nd\n", "a\nb\nc\nd\n", True),
        ("a\n...\nd\n", "a\nb\n", False),
        ("", "a\n", False),
        (
            "revision 2  2027-01-05 14:00:00.256 UTC\n",
            "revision 2  2030-02-06 01:02:03.695 UTC\n",
            True,
        ),
        (
            "revision 2  2027-01-05 14:00:00.256 UTC\n",
            "revision 3  2027-01-05 14:00:00.256 UTC\n",
            False,
        ),
    ],
)
def test_only_what_varies_may_differ(shown: str, printed: str, fits: bool) -> None:
    assert bool(re.fullmatch(pattern_of(shown), printed)) == fits
