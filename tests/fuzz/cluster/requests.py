"""Well-formed requests with hostile values, and the attack that sends them as root."""

from contextlib import suppress
from random import Random
from typing import Any

import grpc

from kvnode.server.gateway.handlers.rpc_table import RPCS
from tests.fuzz.cluster.target import Target
from tests.support.faults import hostile, random_protobuf

# Membership has few methods, but its values travel furthest.
ADMIN_PATHS = [*RPCS, *[path for path in RPCS if path.endswith(("MemberAdd", "MemberUpdate"))] * 5]


def hostile_value(rng: Random, field: Any, depth: int) -> Any:
    if field.name == "peerURLs":
        return rng.choice(hostile.PEER_URLS + hostile.MALFORMED_URLS)
    if field.type == field.TYPE_STRING:
        return rng.choice(("a", rng.choice(hostile.TEXTS)))  # "a" lets requests find each other
    if field.type == field.TYPE_BYTES and rng.random() < 0.1:
        return rng.choice(hostile.TEXTS).encode()
    if field.enum_type is not None and rng.random() < 0.2:
        return rng.choice((-1, 99, 2**31 - 1))
    return random_protobuf.value_of(rng, field, depth)


def hostile_request(rng: Random, path: str) -> Any:
    request = RPCS[path].request()
    random_protobuf.fill(rng, request, value_of=hostile_value)
    return request


def attack_admin(rng: Random, target: Target) -> None:
    """Root and the voters are never named: removing them stops any cluster, and rightly so."""
    path = rng.choice(ADMIN_PATHS)
    request, rpc = hostile_request(rng, path), RPCS[path]
    if rpc.name in ("MemberUpdate", "MemberPromote") and rng.random() < 0.8:
        request.ID = target.learner
    if rpc.name == "MemberUpdate" and rng.random() < 0.3:  # a listener of another protocol
        folder = rng.choice(target.cluster.nodes).data_dir / "run"
        request.peerURLs[:] = [
            rng.choice(
                (
                    f"http://localhost:{target.port(rng, *target.ports[0])}",
                    f"https://localhost:{target.port(rng, *target.ports[0])}",
                    f"unix://{folder}/{rng.choice(('consensus', 'applier', 'peers'))}",
                )
            )
        ]
    if rpc.name == "MoveLeader" and rng.random() < 0.5:
        request.targetID = rng.choice([*target.ids, target.learner])
    waits = rpc.server_streams or rpc.name in ("Lock", "Campaign")
    call = rng.choice(target.servers).channel.unary_stream(path)
    with suppress(grpc.RpcError):
        list(
            call(
                request.SerializeToString(),
                0.05 if waits else 5,
                [("token", target.tokens["root"])],
            )
        )
    if rpc.name in ("Alarm", "AuthDisable"):
        with suppress(AssertionError):  # the next check tries again
            target.undo_settings()
