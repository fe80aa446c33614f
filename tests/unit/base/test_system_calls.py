"""Tests the system calls that kvnode makes itself."""

import os
import signal
import subprocess

import pytest

from kvnode.base.system.system_calls import memfd_create, pidfd_open, pidfd_send_signal


def test_a_file_in_memory_has_its_name_and_is_closed_on_exec() -> None:
    with open(memfd_create("sample"), "w+b", buffering=0) as file:
        file.write(b"abc")
        assert os.pread(file.fileno(), 9, 0) == b"abc"
        assert os.readlink(f"/proc/self/fd/{file.fileno()}").startswith("/memfd:sample")
        assert not os.get_inheritable(file.fileno())


def test_a_signal_reaches_the_process_until_it_is_gone() -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        pidfd = pidfd_open(child.pid)
        pidfd_send_signal(pidfd, signal.SIGKILL)
        assert child.wait() == -signal.SIGKILL
    with pytest.raises(ProcessLookupError):
        pidfd_send_signal(pidfd, signal.SIGKILL)
    os.close(pidfd)
