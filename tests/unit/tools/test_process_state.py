"""When the tests' helpers count a process as ended."""

import os
import subprocess
import sys
from pathlib import Path

from tests.support.servers.process import alive, descendants
from tests.support.waiting import wait_until

MAIN_THREAD_EXITS_FIRST = """
import ctypes, threading
threading.Thread(target=threading.Event().wait).start()
ctypes.CDLL(None).pthread_exit(None)
"""


def test_a_process_is_alive_until_its_last_thread_has_exited() -> None:
    """SIGKILL can end the threads in this order too, and the last one releases the file locks."""
    with subprocess.Popen([sys.executable, "-c", MAIN_THREAD_EXITS_FIRST]) as process:
        try:
            status = Path(f"/proc/{process.pid}/status")
            wait_until(lambda: "zombie" in status.read_text(), "the main thread has exited")
            assert alive(process.pid)
            assert process.pid in descendants(os.getpid())
        finally:
            process.kill()
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)  # leaves the zombie
        assert not alive(process.pid)
        assert process.pid not in descendants(os.getpid())
