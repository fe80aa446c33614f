"""Which ZMTP frames of a client reach libzmq, and how libzmq's output is counted."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.base.errors import DecodeError
from kvnode.server.gateway.native.zmtp import ClientFrames, FrameKind, RouterFrames
from tests.fuzz.fuzz_zmtp import MESSAGE_BYTES_MAX, fuzz, opening, passed_frames, seeds
from tests.support.clients.zmtp import COMMAND, MORE, frame


def box(content_bytes: int) -> bytes:
    return frame(b"\7MESSAGE".ljust(33 + content_bytes))


def check_all(data: bytes, encrypted: bool) -> None:
    frames = ClientFrames(encrypted, MESSAGE_BYTES_MAX)
    while taken := frames.take(data):
        data = data[taken[1] :]


def test_valid_frames_pass_in_parts_of_any_size() -> None:
    handshake, heartbeat, message = FrameKind.HANDSHAKE, FrameKind.HEARTBEAT, FrameKind.MESSAGE
    expected = [
        [handshake, heartbeat, heartbeat, message, message, message],
        [handshake, handshake, heartbeat, heartbeat, message, message],
    ]
    for encrypted, seed in enumerate(seeds()):
        for step in (1, 2, 7, 64, 10_000):
            passed = passed_frames(seed[1:], bool(encrypted), step)
            assert [kind for kind, _ in passed] == expected[encrypted]


@pytest.mark.parametrize(
    ("encrypted", "data", "reason"),
    [
        (False, frame(b"\4PING", COMMAND), "not a valid heartbeat"),
        (False, frame(b"\4PING\0", COMMAND), "not a valid heartbeat"),
        (False, frame(b"\4PING" + bytes(19), COMMAND), "not a valid heartbeat"),
        (False, frame(b"", COMMAND), "not a valid heartbeat"),
        (False, frame(b"\x09SUBSCRIBE", COMMAND), "not a valid heartbeat"),
        (False, frame(b"\5READY", COMMAND), "not a valid heartbeat"),
        (False, frame(b"\4PING\0\0", COMMAND | MORE), "invalid flags"),
        (False, b"\x08", "invalid flags"),
        (False, b"\2" + b"\xff" * 8, "more than its credit"),
        (False, frame(bytes(MESSAGE_BYTES_MAX + 1))[:9], "more than its credit"),
        (True, box(0), "too short"),
        (True, box(5), "too short"),
        (True, box(6), "too short"),
        (True, frame(bytes(100)), "invalid"),
        (True, box(MESSAGE_BYTES_MAX + 1)[:9], "more than its credit"),
    ],
)
def test_a_bad_frame_is_refused(encrypted: bool, data: bytes, reason: str) -> None:
    with pytest.raises(DecodeError, match=reason):
        check_all(opening(encrypted) + data, encrypted)


@pytest.mark.parametrize(
    ("encrypted", "data", "reason"),
    [
        (False, b"G", "does not speak"),
        (False, b"\xff" + bytes(9), "does not speak"),
        (False, opening(False)[:10] + b"\1", "before ZMTP 3"),
        (False, opening(True), "--zmq-key-file is not set"),
        (True, opening(False), "has no CURVE keys"),
        (False, opening(False)[:64] + frame(b"\5READY"), "handshake"),
        (False, opening(False)[:64] + frame(b"\4PING\0\0", COMMAND), "handshake"),
        (False, opening(False)[:64] + frame(b"\5READY" + bytes(1025), COMMAND)[:9], "handshake"),
        (True, opening(True)[:64] + frame(b"\x08INITIATE".ljust(257), COMMAND), "handshake"),
        (True, opening(True)[:64] + frame(b"\5HELLO".ljust(200), COMMAND) * 2, "handshake"),
    ],
)
def test_a_bad_opening_is_refused(encrypted: bool, data: bytes, reason: str) -> None:
    with pytest.raises(DecodeError, match=reason):
        check_all(data, encrypted)


@given(st.sampled_from(seeds()), st.data())
def test_changed_input_has_the_oracles_verdict(seed: bytes, source: st.DataObject) -> None:
    data = bytearray(seed)
    places = st.integers(0, min(len(seed), 700) - 1)
    for at, value in source.draw(st.lists(st.tuples(places, st.integers(0, 255)), max_size=3)):
        data[at] = value
    fuzz(bytes(data))


@pytest.mark.parametrize("step", [1, 5, 10_000])
def test_the_output_is_counted_in_whole_frames(step: int) -> None:
    handshake = frame(b"\7WELCOME".ljust(168), COMMAND) + frame(b"\5READY".ljust(65), COMMAND)
    output = bytes(64) + handshake + box(5) + box(32) + box(21) + box(300) + box(40)[:-1]
    frames = RouterFrames(encrypted=True)
    for at in range(0, len(output), step):
        frames.scan(output[at : at + step])
    assert (frames.commands, frames.pongs, frames.message_bytes) == (2, 2, 332)
    assert not frames.has_refused


def test_the_refusal_of_a_key_is_noticed() -> None:
    frames = RouterFrames(encrypted=True)
    frames.scan(bytes(64) + frame(bytes(168), COMMAND) + frame(b"\5ERROR\003400", COMMAND))
    assert frames.has_refused and frames.commands == 1
