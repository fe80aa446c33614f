"""Runs a binding's adapter, and exchanges lines of JSON with it (docs/reference/adapter.md)."""

import asyncio
import json
import os
import signal
from base64 import b64encode
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from subprocess import PIPE
from typing import Any

from kvnode.conformance.frames import shortened
from kvnode.conformance.rules import Rule, Violation
from kvnode.conformance.transcript import Transcript

LINE_BYTES_MAX = 16 << 20
EXIT_SECONDS = 1.0
PARTS = "login", "put_batch", "range", "txn", "lease", "watch", "mirror", "deadline", "curve"
"""What a binding may leave out. Except for login and deadline, each is the name of an op."""
DEFAULT_PARTS = tuple(part for part in PARTS if part != "mirror")
"""Those of an adapter that lists none. A mirror is built on the protocol, and is not part of it."""
Reply = dict[str, Any]


class MissingPart(Exception):
    """A case needs a part that the binding lacks. The text is the part's name."""


def to_json(value: object) -> str:
    return json.dumps(value, default=lambda data: b64encode(data).decode())


class Adapter:
    """`replies` holds the unread replies by command id. `status` is set once it has exited."""

    def __init__(self, transcript: Transcript) -> None:
        self.transcript = transcript
        self.replies: dict[int, deque[Reply]] = {}
        self.status: int | None = None
        self.parts: Sequence[str] = DEFAULT_PARTS

    async def start(self, command: Sequence[str]) -> None:
        """Errors: OSError if the command can't be run."""
        self.process = process = await asyncio.create_subprocess_exec(
            *command, stdin=PIPE, stdout=PIPE, stderr=PIPE, limit=LINE_BYTES_MAX, process_group=0
        )
        assert process.stdin and process.stdout and process.stderr
        self.input = process.stdin
        self.transcript.start(self._read_replies(process.stdout))
        self.transcript.start(self._read_log(process.stderr))

    async def stop(self) -> None:
        """Kills the adapter and its children, such as the program that `go run` starts."""
        self.input.close()
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        with suppress(TimeoutError):  # A process outside the group may keep the pipes open.
            await asyncio.wait_for(self.process.communicate(), EXIT_SECONDS)

    def declare(self, reply: Reply) -> None:
        """Takes the optional parts from the reply to `connect`. Errors: Violation."""
        self.parts = parts = reply.get("parts", DEFAULT_PARTS)
        if not isinstance(parts, list | tuple) or any(part not in PARTS for part in parts):
            raise Violation(Rule.PARTS, f"some of {to_json(PARTS)}", to_json(parts))

    def has(self, part: str) -> bool:
        """Whether this part or op is required, or the binding has declared it."""
        return part not in PARTS or part in self.parts

    def need(self, part: str) -> None:
        """Errors: MissingPart if this is an optional part that the binding has not declared."""
        if not self.has(part):
            raise MissingPart(part)

    def send(self, op: str, **fields: object) -> int:
        """Sends a command and returns its id. Errors: MissingPart."""
        self.need(op)
        number = len(self.replies) + 1
        self.replies[number] = deque()
        line = to_json({"id": number, "op": op, **fields})
        self.transcript.add("command", shortened(line))
        if not self.input.is_closing():
            self.input.write(line.encode() + b"\n")
        return number

    async def _read_replies(self, output: asyncio.StreamReader) -> None:
        expected = 'a JSON object with the "id" of a command; write logs to standard error'
        line = b""
        try:
            while line := await output.readline():
                reply = json.loads(line)
                self.replies[reply["id"]].append(reply)
                self.transcript.add("reply", _text(line))
        except ValueError, KeyError, TypeError:
            raise Violation(Rule.ADAPTER, expected, _text(line)) from None

    async def _read_log(self, log: asyncio.StreamReader) -> None:
        while text := await log.read(4096):
            self.transcript.add("stderr", text.decode(errors="replace").rstrip())
        self.status = await self.process.wait()


def _text(line: bytes) -> str:
    return shortened(line.decode(errors="replace").rstrip())
