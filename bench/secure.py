"""What do users and certificates cost, beside etcd and beside kvnode without them?

100 connections of 10 streams each. Each connection has a certificate of its own, and once
authentication is on, it is a user of its own with a token. Three servers: etcd and kvnode with TLS
and users, and `open`, a kvnode with neither. All hold one key. HTTP/1.1 has a port of its own: etcd
is several times slower with TLS where gRPC shares one.
"""

from __future__ import annotations

import argparse
import contextlib
import subprocess
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import grpc

from bench import common, h2, load, peers
from bench.common import Row, Sample
from bench.load import NOBODY, Who
from kvnode.proto import auth_pb2 as authpb
from kvnode.proto import rpc_pb2 as pb
from tests.support.authority import Authority
from tests.support.etcd import Etcd
from tests.support.node import Node

USERS = 100
PASSWORD = "secret"
LOGIN = "/etcdserverpb.Auth/Authenticate"

Server = Etcd | Node
Measure = Callable[[int], Sample]


class World(NamedTuple):
    """The servers by side, and how connections come to each by TLS."""

    servers: dict[str, Server]
    secure: dict[str, Who]


@contextlib.contextmanager
def running(args: argparse.Namespace) -> Iterator[World]:
    """Started servers. They listen without TLS, too."""
    with peers.folder(args) as path, contextlib.ExitStack() as stack:
        authority = Authority(path)
        own = authority.server()
        clients = [authority.issue(f"u{number}") for number in range(USERS)]
        certificates = path / "certificates"
        certificates.write_text("".join(f"{one.cert}\n{one.key}\n" for one in clients))
        flags = [
            "--client-cert-auth", "--trusted-ca-file", str(authority.root.cert), "--bcrypt-cost=4",
            "--auth-token-ttl=3600",
        ]  # fmt: skip
        world = World({}, {})
        for side in (*common.sides(args), "open"):
            server = peers.etcd(path) if side == "etcd" else peers.node(args, path / side)
            if side != "open":
                port = peers.add_tls_port(server, own)
                server.argv += flags
                world.secure[side] = Who(None, certificates, authority.root.cert, port)
            stack.enter_context(server)
            world.servers[side] = server
            with grpc.insecure_channel(f"127.0.0.1:{server.port}") as channel:
                message = h2.put_body(args.seed, args.dir).read_bytes()[5:]
                channel.unary_unary("/etcdserverpb.KV/Put")(message, timeout=60)
        yield world


def log_in(server: Server, file: Path) -> Path:
    """Turns authentication on, makes the users, and writes a token of each into `file`."""
    rights = authpb.Permission(permType=authpb.Permission.READWRITE, key=b"\0", range_end=b"\0")
    with grpc.insecure_channel(f"127.0.0.1:{server.port}") as channel:

        def call(method: str, **fields: Any) -> bytes:
            name = f"Auth{method.removeprefix('Auth')}Request"
            request = getattr(pb, name)(**fields).SerializeToString()
            answer = channel.unary_unary(f"/etcdserverpb.Auth/{method}")(request, timeout=60)
            return bytes(answer)

        call("RoleAdd", name="all")
        call("RoleGrantPermission", name="all", perm=rights)
        call("UserAdd", name="root", password=PASSWORD)
        call("UserGrantRole", user="root", role="root")
        for number in range(USERS):
            call("UserAdd", name=f"u{number}", password=PASSWORD)
            call("UserGrantRole", user=f"u{number}", role="all")
        call("AuthEnable")
        tokens = [
            pb.AuthenticateResponse.FromString(
                call("Authenticate", name=f"u{number}", password=PASSWORD)
            ).token
            for number in range(USERS)
        ]
    file.write_text("\n".join(tokens))
    return file


def rows(args: argparse.Namespace) -> list[Row]:
    """The table; without users where kvnode has none."""
    bodies = {"Put": h2.put_body(args.seed, args.dir), "Range": h2.range_body(args.seed, args.dir)}
    found: list[Row] = []
    with running(args) as world:
        servers, secure = world

        def at(side: str, method: str, who: Who) -> Measure:
            path = f"/etcdserverpb.KV/{method}"
            return lambda _: load.run(
                servers[side], path, bodies[method], who, seconds=args.seconds
            )

        def beside_etcd(what: str, leasts: tuple[float, float], whos: dict[str, Who]) -> None:
            for method, least in zip(bodies, leasts, strict=True):
                common.progress(f"{method}, {what}")
                samples = common.interleave(
                    args, {side: at(side, method, who) for side, who in whos.items()}
                )
                found.append(Row(f"gRPC {method}, {what}", "/s", least, least, True, **samples))

        beside_etcd("certificates", (4, 5), secure)
        plain = {}
        try:
            for side in secure:
                plain[side] = Who(log_in(servers[side], args.dir / f"tokens-{side}"))
        except grpc.RpcError as error:
            common.progress(f"{side} has no users: {error.details()}")
            return found
        beside_etcd("users", (5, 7), plain)
        both = {side: who._replace(tokens=plain[side].tokens) for side, who in secure.items()}
        beside_etcd("users and certificates", (4, 5), both)
        if "kvnode" in plain:
            found += _beside_itself(args, servers, plain["kvnode"], at)
    return found


def _beside_itself(args: argparse.Namespace, servers: dict[str, Server], who: Who,
                   at: Callable[[str, str, Who], Measure]) -> list[Row]:
    """kvnode with users against kvnode without, and while others log in against quiet."""
    found = []
    for method in ("Put", "Range"):
        common.progress(f"{method}, beside kvnode without users")
        pairs = [
            (at("open", method, NOBODY)(0), at("kvnode", method, who)(0))
            for _ in range(args.rounds)
        ]
        ratios = [users.value / free.value for free, users in pairs]
        found.append(Row(f"gRPC {method}, users, beside kvnode without", "/s", 0.9, 1, True,
                         kvnode=[users for _, users in pairs], ratios=ratios))  # fmt: skip
    common.progress("Put, while others log in")
    node, body = servers["kvnode"], h2.put_body(args.seed, args.dir)
    request = pb.AuthenticateRequest(name="u0", password=PASSWORD)
    login = h2.body_of(request, args.dir / "login.grpc")
    put = partial(load.run, node, "/etcdserverpb.KV/Put", body, who, 10, 1, args.seconds, "p99_us")
    samples, ratios = [], []
    for _ in range(args.rounds):
        quiet = put()
        words = load.words(node, LOGIN, login, NOBODY, 10, 10, args.seconds + 4)
        with subprocess.Popen(words, stdout=subprocess.DEVNULL) as others:
            samples.append(put())
            others.terminate()
        ratios.append(samples[-1].value / quiet.value)
    found.append(Row("gRPC Put p99, 10 x 1, while others log in, against quiet", "us", 2, 1, False,
                     kvnode=samples, ratios=ratios))  # fmt: skip
    return found


if __name__ == "__main__":
    common.script(__doc__.splitlines()[0], rows)
