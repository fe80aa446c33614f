"""Sends DNS queries to a server on loopback."""

import socket
import struct

A, TXT, SRV, NXDOMAIN = 1, 16, 33, 3


def _name(data: bytes, at: int) -> tuple[str, int]:
    """Decodes the DNS name at offset `at` and returns it with its end offset."""
    labels, end = [], 0
    while data[at]:
        if data[at] >= 0xC0:
            end = end or at + 2
            at = struct.unpack_from(">H", data, at)[0] & 0x3FFF
            continue
        labels.append(data[at + 1 : at + 1 + data[at]].decode())
        at += data[at] + 1
    return ".".join(labels), end or at + 1


def ask(port: int, name: str, kind: int) -> tuple[int, list[str]]:
    """Queries a DNS server on loopback and returns the status and the answers as text."""
    labels = b"".join(bytes((len(part),)) + part.encode() for part in name.split("."))
    query = struct.pack(">6H", 7, 0x0100, 1, 0, 0, 0) + labels + b"\0" + struct.pack(">2H", kind, 1)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.settimeout(2)
        sock.sendto(query, ("127.0.0.1", port))
        data = sock.recv(4096)
    status, count = data[3] & 15, struct.unpack_from(">H", data, 6)[0]
    at, answers = len(query), []
    for _ in range(count):
        _, at = _name(data, at)
        found, _, _, size = struct.unpack_from(">HHIH", data, at)
        at += 10
        if found == A:
            answers.append(socket.inet_ntoa(data[at : at + 4]))
        elif found == TXT:
            answers.append(data[at + 1 : at + 1 + data[at]].decode())
        elif found == SRV:
            _, _, port_there = struct.unpack_from(">3H", data, at)
            answers.append(f"{_name(data, at + 6)[0]}:{port_there}")
        at += size
    return status, sorted(answers)
