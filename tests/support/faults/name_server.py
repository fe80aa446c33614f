"""A DNS server that can be slow or silent, for tests that run through `netns.inside`.

It listens on the hub of a `Net`. While it runs, it is the name server of the test and its members.
"""

import contextlib
import socket
import threading
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import dns.message
import dns.rcode
import dns.reversename
import dns.rrset
from dns.rdatatype import PTR, A

from tests.support.faults.netns import HUB, run


@dataclass
class NameServer:
    """A test may change the fields at any time. A delay of None drops the queries."""

    names: Mapping[str, Sequence[str]]
    """The IPv4 addresses of each name."""
    delay: float | None = 0.0
    reverse_delay: float | None = 0.0

    @contextlib.contextmanager
    def serving(self, folder: Path) -> Iterator[NameServer]:
        """Serves during the block. Writes one file to `folder`."""
        (folder / "resolv.conf").write_text(f"nameserver {HUB}\n")
        with socket.socket(type=socket.SOCK_DGRAM) as sock:
            sock.bind((HUB, 53))
            thread = threading.Thread(target=self._run, args=(sock,), daemon=True)
            thread.start()
            run("mount", "--bind", str(folder / "resolv.conf"), "/etc/resolv.conf")
            try:
                yield self
            finally:
                run("umount", "--lazy", "/etc/resolv.conf")
                sock.sendto(b"", (HUB, 53))
                thread.join()

    def _run(self, sock: socket.socket) -> None:
        def send(response: bytes, asker: tuple[str, int]) -> None:
            with contextlib.suppress(OSError):  # the server has stopped meanwhile
                sock.sendto(response, asker)

        while (received := sock.recvfrom(4096))[0]:
            query = dns.message.from_wire(received[0])
            delay = self.reverse_delay if query.question[0].rdtype == PTR else self.delay
            if delay is not None:
                threading.Timer(delay, send, (self._respond(query), received[1])).start()

    def _respond(self, query: dns.message.Message) -> bytes:
        question, response = query.question[0], dns.message.make_response(query, True)
        if question.rdtype == PTR:
            address = dns.reversename.to_address(question.name)
            found = [f"{name}." for name, addresses in self.names.items() if address in addresses]
        else:
            found = list(self.names.get(question.name.to_text(omit_final_dot=True), ()))
        if not found:
            response.set_rcode(dns.rcode.NXDOMAIN)
        elif question.rdtype in (A, PTR):
            response.answer += [
                dns.rrset.from_text(question.name, 0, "IN", question.rdtype, answer)
                for answer in found
            ]
        return response.to_wire()
