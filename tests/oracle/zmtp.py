"""A slow, plain version of `server/gateway/native/zmtp`, which looks only at whole frames."""

from kvnode.server.gateway.native.zmtp import FrameKind

MORE, LONG, COMMAND = 1, 2, 4
HANDSHAKES = {
    False: [(b"\5READY", range(6, 6 + 1025))],
    True: [(b"\5HELLO", range(200, 201)), (b"\x08INITIATE", range(257, 257 + 1025))],
}


def is_valid_greeting(greeting: bytes, encrypted: bool) -> bool:
    mechanism = (b"CURVE" if encrypted else b"NULL").ljust(20, b"\0")
    has_signature = greeting[0] == 0xFF and greeting[9] % 2 == 1
    return has_signature and greeting[10] >= 3 and greeting[12:32] == mechanism


def traffic_kind(flags: int, body: bytes, encrypted: bool, bytes_max: int) -> FrameKind | None:
    """Returns None if the frame is not allowed after the handshake."""
    if encrypted:
        if not body.startswith(b"\7MESSAGE") or len(body) < 33 + 7:
            return None
        if len(body) <= 33 + 23:
            return FrameKind.HEARTBEAT
        return None if flags & COMMAND or len(body) > 33 + bytes_max else FrameKind.MESSAGE
    if not flags & COMMAND:
        return None if len(body) > bytes_max else FrameKind.MESSAGE
    is_ping = body.startswith(b"\4PING") and 7 <= len(body) <= 23
    is_pong = body.startswith(b"\4PONG") and len(body) <= 21
    return FrameKind.HEARTBEAT if is_ping or is_pong else None


def valid_frames(data: bytes, encrypted: bool, bytes_max: int) -> list[tuple[FrameKind, int]]:
    """Returns the kind and the size of each frame before the first incomplete or invalid one."""
    if len(data) < 64 or not is_valid_greeting(data, encrypted):
        return []
    data = data[64:]
    handshake = HANDSHAKES[encrypted]
    frames: list[tuple[FrameKind, int]] = []
    while data and data[0] in (0, MORE, LONG, MORE | LONG, COMMAND, COMMAND | LONG):
        start = 9 if data[0] & LONG else 2
        end = start + int.from_bytes(data[1:start], "big")
        if end > len(data):
            break
        body = data[start:end]
        if len(frames) < len(handshake):
            name, sizes = handshake[len(frames)]
            is_valid = data[0] & COMMAND and body.startswith(name) and len(body) in sizes
            kind = FrameKind.HANDSHAKE if is_valid else None
        else:
            kind = traffic_kind(data[0], body, encrypted, bytes_max)
        if kind is None:
            break
        frames.append((kind, end))
        data = data[end:]
    return frames
