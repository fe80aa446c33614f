"""Every key has a name that can be shown, typed and converted back."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.base.text.key_names import key_of, name_of

PARTS = st.sampled_from([b"\\", b"x", b"41", b"/", b" ", *map(str.encode, "\u202eée\u0301\u3164")])


@given(st.lists(PARTS | st.binary(max_size=2)).map(b"".join))
def test_a_name_loses_no_byte(key: bytes) -> None:
    name = name_of(key)
    assert name.isprintable() and key_of(name) == key
    assert [*map(key_of, name.split("/"))] == key.split(b"/")
    assert name.split("/") == [*map(name_of, key.split(b"/"))]


@pytest.mark.parametrize(
    ("key", "name"),
    [
        ("key ", r"key\x20"),
        (" a /b c", r"\x20a\x20/b c"),
        ("a  b", r"a\x20\x20b"),
        ("a\u00a0b", r"a\xc2\xa0b"),
        ("a\u200b", r"a\xe2\x80\x8b"),
        ("\u3164", r"\xe3\x85\xa4"),
        ("\u2800", r"\xe2\xa0\x80"),
        ("a\ufe0f", r"a\xef\xb8\x8f"),
        ("öA\u0308", r"öA\xcc\x88"),
        ("\u212a", r"\xe2\x84\xaa"),
        ("\u1112\u1161", "\u1112" r"\xe1\x85\xa1"),
        ("Äpfel/हिन्दी/한국", "Äpfel/हिन्दी/한국"),
    ],
)
def test_what_cannot_be_seen_is_spelled_out(key: str, name: str) -> None:
    assert name_of(key.encode()) == name


def test_examples() -> None:
    assert name_of("/é\\\n".encode() + b"\xff") == r"/é\\\x0a\xff"
    assert key_of(r"C:\temp\xZZ") == rb"C:\temp\xZZ"
