"""Stalls a node's log, so that its gateway stops reading requests."""

import signal
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager

from kvnode.base.codes import Code, Kind
from kvnode.base.limits import MIB
from tests.oracle.requests import Put, PutBatch
from tests.support.clients.binding import Binding
from tests.support.servers.node import Node


@contextmanager
def overloaded(node: Node, options: Mapping[int, int | bytes] | None = None) -> Iterator[None]:
    """Keeps a gateway with a limit of 64 MiB from reading its clients."""
    with closing(Binding(node.endpoint, options=options)) as writer:
        writer.hello()
        node.signal_processes(signal.SIGSTOP, "consensus")
        try:
            batch = PutBatch((Put(b"k", bytes(MIB)),) * 9).encode()
            writer.request((0, Kind.PUT, 0, b""), (1, Kind.PUT_BATCH, 0, batch))
            assert writer.answer(0).code == Code.EMPTY_KEY  # both were taken in one turn
            yield
        finally:
            node.signal_processes(signal.SIGCONT, "consensus")
        assert writer.answer(1).code == Code.OK
