"""The supervisor's reading of stack dumps. tests/faults/processes has real crashes."""

import gc
import socket
import sys

from elftools.elf.elffile import ELFFile

from kvnode.server.supervisor.stack_log import StackLog
from tests.support.checkers.collector import no_collection


def test_a_dump_leaves_no_garbage_for_the_next_fork_to_freeze() -> None:
    sender, receiver = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with sender, receiver, no_collection():
        sender.send(f"dump applier 1 1 11\nframe 1 {sys.executable}\n".encode())
        StackLog(receiver).log_waiting()
        assert ELFFile not in map(type, gc.get_objects())
