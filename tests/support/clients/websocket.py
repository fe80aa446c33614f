"""The bytes that a WebSocket client sends, for tests that break the protocol."""

from websockets.frames import Frame, Opcode


def upgrade(path: str = "/v3/watch", token: str = "") -> bytes:
    """Returns the request that opens a WebSocket."""
    return (
        f"GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
        f"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: {'A' * 22}==\r\n"
        f"Authorization: {token}\r\n\r\n"
    ).encode()


def frame(data: bytes, opcode: Opcode = Opcode.TEXT, last: bool = True) -> bytes:
    """Returns a frame with a mask of zeros, which leaves the data readable."""
    header = bytearray(Frame(opcode, data, last).serialize(mask=False).removesuffix(data))
    header[1] |= 0x80
    return bytes(header) + bytes(4) + data
