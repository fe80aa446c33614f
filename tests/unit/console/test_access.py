"""Which folders are listed for a user's grants."""

from unittest.mock import Mock

import pytest

from kvnode.client.browsing.readable_keys import EVERYTHING, KeySpan
from kvnode.client.messages import prefix_range
from kvnode.console.access import Access

GRANTS = [
    KeySpan(*prefix_range(b"/app")),
    KeySpan.of_key(b"/one/key"),
    KeySpan(*prefix_range(b"/svc/pay-")),
    KeySpan(*prefix_range(b"/team/a/")),
    KeySpan(b"z", b"\0"),
]


@pytest.mark.parametrize(
    ("grants", "folder", "listed"),
    [
        (GRANTS, b"", [b"/"]),
        (GRANTS, b"/", [b"/app/", b"/one/", b"/svc/", b"/team/"]),
        (GRANTS, b"/svc/", []),
        ([KeySpan(*prefix_range("/café".encode()))], b"/", ["/café/".encode()]),
        (GRANTS, b"/team/", [b"/team/a/"]),
        (GRANTS, b"/team/a/", []),
        (GRANTS, b"/app/", []),
        (GRANTS, b"/one/", []),
        ([EVERYTHING], b"", []),
        ([EVERYTHING], b"/team/", []),
    ],
)
def test_granted_subfolders(grants: list[KeySpan], folder: bytes, listed: list[bytes]) -> None:
    access = Access(Mock(), "")
    access._look_up_readable = lambda timeout: grants
    assert access.granted_subfolders(folder) == listed


@pytest.mark.parametrize("readable", [EVERYTHING, KeySpan(*prefix_range(b"/team/"))])
def test_a_writable_folder_within_a_readable_one(readable: KeySpan) -> None:
    """Only its own History offers an undo, because the user may not write all of its parent."""
    access = Access(Mock(), "ann")
    access._look_up_readable = lambda timeout: [readable]
    access._look_up_writable = lambda: [KeySpan(*prefix_range(b"/team/a/"))]
    assert access.granted_subfolders(b"/team/") == [b"/team/a/"]


def test_a_folder_that_is_only_writable_is_not_listed() -> None:
    access = Access(Mock(), "ann")
    access._look_up_readable = lambda timeout: [KeySpan(*prefix_range(b"/team/"))]
    access._look_up_writable = lambda: [KeySpan(*prefix_range(b"/drop/"))]
    assert access.granted_subfolders(b"/") == [b"/team/"]
