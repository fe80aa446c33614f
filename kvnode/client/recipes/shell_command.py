"""Runs an operator's shell command with a time limit.

Invariants:
  1. A command has a process group of its own. If it is too slow or is cancelled, the whole group is
     killed.
  2. Only the shell is waited for. A daemon that it has started may keep its output open.
"""

import asyncio
import os
import signal
from contextlib import suppress
from subprocess import DEVNULL

from kvnode.base.errors import CallerError
from kvnode.base.system.utf8_mode import restore_lc_ctype
from kvnode.base.text.log_text import hide_passwords

OUTPUT_BYTES_MAX = 2000
"""An error quotes this much of the end of a check's output."""
_PIPE_BYTES = 1 << 20
_REAP_PAUSE_SECONDS = 0.01

_shells: dict[object, int | None] = {}
"""The process id of each command, or None while it starts. asyncio needs their exit statuses."""


class CommandError(CallerError):
    """A command has failed. The message continues a sentence such as "the check ..."."""


async def run_check(command: str, seconds: float) -> None:
    """Runs a command, and ends whatever it leaves behind. Errors: CommandError, with its output."""

    def read() -> None:
        with suppress(BlockingIOError):
            output[:] = (output + os.read(reader, _PIPE_BYTES))[-OUTPUT_BYTES_MAX:]

    loop = asyncio.get_running_loop()
    output = bytearray()
    reader, writer = os.pipe()
    try:
        os.set_blocking(reader, False)
        loop.add_reader(reader, read)
        await _run(command, seconds, writer, keep_children=False)
    except CommandError as error:
        read()
        text = hide_passwords(output.decode(errors="replace").strip())
        raise CommandError(f"{error}: {text}" if text else str(error)) from None
    finally:
        loop.remove_reader(reader)
        os.close(reader)
        os.close(writer)


async def run_action(command: str, seconds: float) -> None:
    """Runs a command that may start a daemon. It writes to our own output. Errors: CommandError."""
    await _run(command, seconds, output=None, keep_children=True)


def reap_orphans() -> None:
    """Handles SIGCHLD in a container's first process, which inherits all orphans.

    It also works during a command, which may be waiting for an old daemon to disappear.
    """
    with suppress(ChildProcessError):
        while ended := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT):
            # This is, or may be, a shell whose status asyncio must get. WNOWAIT has left it.
            if any(pid in (None, ended.si_pid) for pid in _shells.values()):
                asyncio.get_running_loop().call_later(_REAP_PAUSE_SECONDS, reap_orphans)
                return
            os.waitpid(ended.si_pid, 0)


async def _run(command: str, seconds: float, output: int | None, keep_children: bool) -> None:
    task = asyncio.current_task()
    variables = dict(os.environ)
    restore_lc_ctype(variables)  # This may be a user's program, whose own variables must stay.
    _shells[task] = None
    try:
        shell = await asyncio.create_subprocess_shell(
            command,
            stdin=DEVNULL,
            stdout=output,
            stderr=output,
            env=variables,
            start_new_session=True,
        )
    except OSError as error:
        raise CommandError(f"could not start: {error.strerror}") from None
    else:
        _shells[task] = shell.pid
        await _wait(shell, seconds, keep_children)
    finally:
        del _shells[task]


async def _wait(shell: asyncio.subprocess.Process, seconds: float, keep_children: bool) -> None:
    try:
        async with asyncio.timeout(seconds):
            status = await shell.wait()
    except TimeoutError:
        raise CommandError(f"did not end within {seconds:g} s, and was killed") from None
    finally:
        if shell.returncode is None or not keep_children:
            await _kill_group(shell)
    if status:
        raise CommandError(
            f"exited with status {status}" if status > 0 else f"was ended by signal {-status}"
        )


async def _kill_group(shell: asyncio.subprocess.Process) -> None:
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(shell.pid, signal.SIGKILL)
    # We may lack permission to kill a process, or it may hang in the kernel.
    with suppress(TimeoutError, ChildProcessError):
        async with asyncio.timeout(1):
            await shell.wait()
            while True:  # a container's first process inherits the orphans, as zombies
                if not os.waitpid(-shell.pid, os.WNOHANG)[0]:
                    await asyncio.sleep(_REAP_PAUSE_SECONDS)
