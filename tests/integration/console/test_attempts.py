"""The evidence on which the console takes a revision for its own write."""

import pytest

from kvnode import Client
from kvnode.base.errors import UnavailableError, UncertainError
from kvnode.console.attempts import Attempts
from tests.support.servers.console import WAIT_SECONDS


def fail(attempts: Attempts, message: str, error: type[Exception] = UncertainError) -> None:
    def write():
        raise error("no response")

    with pytest.raises(error):
        attempts.run("id", message, write)


def delete_with(client: Client, message: str) -> int:
    compared_at = client.put("a/k").revision
    return client.publish({}, ["a/k"], compared_at=compared_at, message=message).last_revision


@pytest.mark.parametrize("done", [True, False])
def test_the_stores_response_decides(store: Client, done: bool) -> None:
    attempts, before = Attempts(store, ""), store.put("a/k").revision
    attempts.run("id", "", lambda: {"done": done})
    store.delete("a/k")
    assert attempts.outcome("lost,id", b"a/k", False, before)["stored"] == done
    assert not attempts.outcome("lost", b"a/k", False, before)["stored"]


@pytest.mark.parametrize("url", ["grpc"], indirect=True)
@pytest.mark.parametrize("path", [b"a/k", b"a/"])
@pytest.mark.parametrize(
    ("sent", "error", "found", "stored"),
    [
        ("Why", UncertainError, "Why", True),
        ("Why", UncertainError, "Other", False),
        ("", UncertainError, "", False),
        ("Why", UnavailableError, "Why", False),
    ],
)
def test_without_a_response_the_message_decides(store, path, sent, error, found, stored) -> None:
    attempts, before = Attempts(store, ""), store.put("other").revision
    fail(attempts, sent, error)
    deleted = delete_with(store, found)
    outcome = attempts.outcome("id", path, path.endswith(b"/"), before)
    assert outcome["stored"] == stored
    assert stored or outcome["stamp"]["message"] == found
    assert not attempts.outcome("id", path, path.endswith(b"/"), deleted)["stored"]
    store.compact(store.put("other").revision)
    assert not attempts.outcome("id", path, path.endswith(b"/"), before)["stored"]


@pytest.mark.parametrize("url", ["grpc"], indirect=True)
def test_another_user_has_the_same_message(url: str, store: Client) -> None:
    store.user_add("root", "pw")
    store.user_grant_role("root", "root")
    store.auth_enable()
    with Client(url, WAIT_SECONDS, user="root", password="pw") as root:
        before = root.put("other").revision
        delete_with(root, "Why")
        for user in ("root", "ann"):
            attempts = Attempts(root, user)
            fail(attempts, "Why")
            assert attempts.outcome("id", b"a/k", False, before)["stored"] == (user == "root")
        root.auth_disable()
