"""The ZeroMQ sockets between the processes of a node. They implement `net/link.Endpoint`.

Consensus and the applier each bind a ROUTER over ipc://, and the processes that use them connect a
DEALER. net/process_links does the work per frame.

    RUN/consensus.4711              the socket of the consensus process with pid 4711
    RUN/consensus -> consensus.4711 created once it listens

ZeroMQ hides a peer's death, and would send queued frames to its successor. So each end watches the
other's process through a pidfd. A DEALER finds the pid in the socket's name. A ROUTER finds it in
the DEALER's first frame, which has the kind OPEN:

    0  u8   OPEN = 0
    1  u8   version = 1
    2  u32  pid

Worked example, pid 4711: `00 01 67120000`.

Invariants:
  1. A DEALER makes one connection, to one process incarnation. If that fails or breaks, the peer is
     GONE.
  2. A ROUTER ignores every connection that did not start with OPEN, or whose peer it has
     reported as GONE.
  3. A process closes its DEALER before it connects again. So a ROUTER reports the older link of a
     process as GONE when a new one opens.
"""

import errno
import logging
import os
import select
import socket
import struct
from contextlib import suppress
from pathlib import Path

import zmq

from kvnode.base.limits import MIB
from kvnode.base.system.system_calls import pidfd_open
from kvnode.net.process_links import GONE, LinkMessage, Peer, ProcessLinks
from kvnode.net.zeromq.router import binding
from kvnode.net.zeromq.zmq_io import SocketIO
from kvnode.net.zeromq.zmq_library import functions

log = logging.getLogger("links")

VERSION = 1
OPEN = 0
OPENING = struct.Struct("<BI")
RECEIVE_FRAMES_MAX = 64  # per peer. Further frames wait at the sender, which counts them.
NEVER_MS = 1 << 29  # With -1, libzmq would not report every failure to connect.
SEND_BUFFER_BYTES = 4 * MIB
_SO_SNDBUFFORCE = 32


def _socket(kind: int) -> zmq.Socket[bytes]:
    sock: zmq.Socket[bytes] = zmq.Context.instance().socket(kind)
    sock.setsockopt(zmq.SNDHWM, 0)  # It counts frames. The callers limit the bytes instead.
    sock.setsockopt(zmq.RCVHWM, RECEIVE_FRAMES_MAX)
    sock.setsockopt(zmq.LINGER, 0)
    return sock


def _watch(pid: int) -> int | None:
    """Returns a pidfd, or None if the process has exited."""
    try:
        pidfd = pidfd_open(pid)
    except OSError as error:
        if error.errno in (errno.ESRCH, errno.EINVAL, errno.ENOENT):  # The id may be a thread's.
            return None
        raise
    exited = select.poll()
    exited.register(pidfd, select.POLLIN)
    if exited.poll(0):
        os.close(pidfd)
        return None
    return pidfd


def _enlarge_send_buffer(fd: int) -> None:
    """Enlarges the kernel's buffer for a connection, because ZMQ_SNDBUF applies only to TCP.
    With the default of 208 KiB, the two I/O threads switch many times for a large frame."""
    with suppress(OSError), socket.fromfd(fd, socket.AF_UNIX, socket.SOCK_STREAM) as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER_BYTES)
        # This exceeds the system's limit, but it needs privileges.
        sock.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, SEND_BUFFER_BYTES)


class _MonitoredLinks(ProcessLinks):
    """Reports a peer as GONE when its pidfd becomes readable."""

    def __init__(self, io: SocketIO, routed: bool) -> None:
        super().__init__(io, routed)
        self.processes: dict[Peer, tuple[int, int]] = {}  # (pid, pidfd)

    def on_first_frame(self, fd: int) -> None:
        _enlarge_send_buffer(fd)

    def add(self, route: bytes, pid: int, pidfd: int) -> Peer:
        """Starts a link. It takes over the pidfd."""
        peer = self.peers[route] = Peer(route)
        self.processes[peer] = pid, pidfd
        self.poll.register(pidfd, select.EPOLLIN)
        return peer

    def lose(self, peer: Peer) -> None:
        """Ends a link, and queues GONE for the next `receive`."""
        _, pidfd = self.processes.pop(peer)
        self.poll.unregister(pidfd)
        os.close(pidfd)
        del self.peers[peer.key]
        self.inbox.append(LinkMessage(peer, GONE, b""))

    def check_peers(self) -> None:
        """Loses the peers whose process has exited."""
        readable = dict(self.poll.poll(0))
        for peer in [peer for peer, (_, pidfd) in self.processes.items() if pidfd in readable]:
            self.lose(peer)

    def on_unknown_sender(self, route: bytes, frame: bytes) -> None:
        """Handles a frame from a connection that has no link."""

    def close(self) -> None:
        """Closes the socket, and discards the frames that are still queued."""
        for peer in list(self.processes):
            self.lose(peer)
        self.io.close()
        self.poll.close()


class Router(_MonitoredLinks):
    """Listens under the name `path`, and replaces what an earlier process has left there."""

    def __init__(self, path: str) -> None:
        self.path = Path(path)
        self._remove_files()
        address = Path(f"{path}.{os.getpid()}")
        sock = _socket(zmq.ROUTER)
        with binding(sock):
            sock.bind(f"ipc://{address}")
        address.chmod(0o600)
        super().__init__(SocketIO(functions(), sock), routed=True)
        self.path.symlink_to(address.name)

    def _remove_files(self) -> None:
        for file in (self.path, *self.path.parent.glob(f"{self.path.name}.[0-9]*")):
            file.unlink(missing_ok=True)

    def on_unknown_sender(self, route: bytes, frame: bytes) -> None:
        """Starts a link if this is a DEALER's first frame, and its process is still running."""
        if len(frame) != 1 + OPENING.size or frame[0] != OPEN:
            return
        version, pid = OPENING.unpack_from(frame, 1)
        if version != VERSION:
            log.error(f"process {pid} uses version {version} of the link, and this one {VERSION}")
        elif (pidfd := _watch(pid)) is not None:
            # The supervisor starts a process after its predecessor has exited, so this finds it.
            self.check_peers()
            for peer in [peer for peer, (peer_pid, _) in self.processes.items() if peer_pid == pid]:
                self.lose(peer)
            self.add(route, pid, pidfd)

    def close(self) -> None:
        self._remove_files()
        super().close()


class Dealer(_MonitoredLinks):
    """The link to one incarnation of a listening process. Create it with `connect`."""

    def __init__(self, address: str, pid: int, pidfd: int) -> None:
        sock = _socket(zmq.DEALER)
        library = functions()
        sock.setsockopt(zmq.RECONNECT_IVL, NEVER_MS)
        super().__init__(SocketIO(library, sock), routed=False)
        # A connection can fail although the pidfd shows a process: the handshake may time out, or
        # another process may have got a dead listener's pid.
        failures = sock.get_monitor_socket(zmq.EVENT_DISCONNECTED | zmq.EVENT_CONNECT_RETRIED)
        self.failures = SocketIO(library, failures)
        self.failures.receive()  # Its descriptor signals only after it was found empty.
        self.poll.register(failures.FD, select.EPOLLIN)
        sock.connect(f"ipc://{address}")
        self.peer = self.add(b"", pid, pidfd)
        self.send(self.peer, OPEN, OPENING.pack(VERSION, os.getpid()))

    @classmethod
    def connect(cls, path: str) -> tuple[Dealer, Peer] | None:
        """Returns (endpoint, peer), or None if no process is listening under the name `path`."""
        try:
            pid = int(os.readlink(path).rpartition(".")[2])
        except FileNotFoundError:
            return None
        if (pidfd := _watch(pid)) is None:
            return None
        dealer = cls(f"{path}.{pid}", pid, pidfd)
        return dealer, dealer.peer

    def check_peers(self) -> None:
        super().check_peers()
        while self.failures.receive():
            if self.peers:
                self.lose(self.peer)

    def close(self) -> None:
        self.io.socket.disable_monitor()
        self.failures.close()
        super().close()
