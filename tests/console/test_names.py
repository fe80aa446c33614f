"""Every key has a name that can be shown, typed and converted back."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from kvnode.console.names import key_of, name_of

PARTS = st.sampled_from([b"\\", b"x", b"41", b"/", "\u202e".encode(), "é".encode()])


@given(st.lists(PARTS | st.binary(max_size=2)).map(b"".join))
def test_a_name_loses_no_byte(key: bytes) -> None:
    name = name_of(key)
    assert name.isprintable() and key_of(name) == key
    assert [*map(key_of, name.split("/"))] == key.split(b"/")


def test_examples() -> None:
    assert name_of("/é\\\n".encode() + b"\xff") == r"/é\\\x0a\xff"
    assert key_of(r"C:\temp\xZZ") == rb"C:\temp\xZZ"
