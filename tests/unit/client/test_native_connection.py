"""A native connection leaves nothing behind."""

import subprocess
import sys

from tests.support.paths import ROOT

# It runs in a process of its own, where nothing else opens descriptors or takes signals.
# The message can't be delivered, so the context lingers while the signals arrive.
CLOSE_AMID_SIGNALS = """
import os, signal
from kvnode.client.links.native_connection import _destroy, _new_dealer

before = os.listdir("/proc/self/fd")
socket = _new_dealer(None)
socket.connect("ipc://@kvnode-nobody-listens")
socket.send(b"goodbye")
signal.signal(signal.SIGALRM, lambda *_: None)
signal.setitimer(signal.ITIMER_REAL, 0.005, 0.005)
_destroy(socket, linger_ms=100)
signal.setitimer(signal.ITIMER_REAL, 0)
assert os.listdir("/proc/self/fd") == before
assert signal.SIGALRM not in signal.pthread_sigmask(signal.SIG_BLOCK, [])
"""


def test_a_signal_during_the_close_leaks_no_descriptors() -> None:
    subprocess.run([sys.executable, "-c", CLOSE_AMID_SIGNALS], cwd=ROOT, check=True, timeout=60)
