"""Helpers for comparing kvnode's HTTP responses with etcd's."""

import json
from collections.abc import Callable
from typing import Any

from tests.support.waiting import wait_until

HEADERS = (
    "content-type",
    "allow",
    "access-control-allow-origin",
    "access-control-allow-methods",
    "access-control-allow-headers",
    "x-content-type-options",
    "grpc-metadata-content-type",
    "location",
)
OWN = frozenset({"cluster_id", "member_id", "raft_term", "ID"})
Answer = tuple[int, dict[str, str], bytes]


def wait_for_version(read: Callable[[], bytes]) -> None:
    """Waits for etcd to upgrade its storage version after startup. `read` fetches /version."""
    wait_until(lambda: json.loads(read())["storage"] == "3.7.0")


def plain(value: Any) -> Any:
    """Removes server-specific fields from a JSON value."""
    if isinstance(value, dict):
        return {k: plain(v) for k, v in value.items() if k not in OWN}
    if isinstance(value, list):
        return [plain(item) for item in value]
    if isinstance(value, str) and value.startswith("proto:"):
        # etcd's message includes a position in the body, and its spacing depends on the build.
        words = value.replace("\xa0", " ").split(" ")
        if "(line" in words:
            at = words.index("(line")
            del words[at : at + 2]
            words[at - 1] = words[at - 1].rstrip(":") + ":"
        return " ".join(filter(None, words))
    return value


def body_of(answer: Answer) -> Any:
    _, headers, raw = answer
    if headers.get("content-type") == "application/json":
        return [plain(json.loads(line)) for line in raw.splitlines() if line]
    return raw
