"""Measures the cost of authentication and client certificates.

The load uses 100 connections with 10 streams each. Each connection has its own certificate and,
once authentication is on, its own user and token. There are three servers, each with one key: etcd
and kvnode with TLS and users, and `open`, a kvnode with neither. HTTP/1.1 gets its own port,
because etcd's TLS is several times slower on a shared one.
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
from bench.load import ANONYMOUS, Identity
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
    """The server of each side, and the credentials for its TLS port."""

    servers: dict[str, Server]
    secure: dict[str, Identity]


@contextlib.contextmanager
def running(args: argparse.Namespace) -> Iterator[World]:
    """Yields the running servers. Each also has a plaintext port."""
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
                world.secure[side] = Identity(None, certificates, authority.root.cert, port)
            stack.enter_context(server)
            world.servers[side] = server
            with grpc.insecure_channel(f"127.0.0.1:{server.port}") as channel:
                message = h2.put_body(args.seed, args.dir).read_bytes()[5:]
                channel.unary_unary("/etcdserverpb.KV/Put")(message, timeout=60)
        yield world


def log_in(server: Server, file: Path) -> Path:
    """Creates the users, enables authentication, and writes one token per user to `file`."""
    rights = authpb.Permission(permType=authpb.Permission.READWRITE, key=b"\0", range_end=b"\0")
    with grpc.insecure_channel(f"127.0.0.1:{server.port}") as channel:

        def call(method: str, **fields: Any) -> bytes:
            name = f"Auth{method.removeprefix('Auth')}Request"
            request = getattr(pb, name)(**fields).SerializeToString()
            response = channel.unary_unary(f"/etcdserverpb.Auth/{method}")(request, timeout=60)
            return bytes(response)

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
    """Returns the rows. Those that need users are omitted if the users can't be created."""
    bodies = {"Put": h2.put_body(args.seed, args.dir), "Range": h2.range_body(args.seed, args.dir)}
    found: list[Row] = []
    with running(args) as world:
        servers, secure = world

        def at(side: str, method: str, identity: Identity) -> Measure:
            path = f"/etcdserverpb.KV/{method}"
            return lambda _: load.run(
                servers[side], path, bodies[method], identity, seconds=args.seconds
            )

        def against_etcd(
            what: str, minimums: tuple[float, float], identities: dict[str, Identity]
        ) -> None:
            for method, least in zip(bodies, minimums, strict=True):
                common.progress(f"{method}, {what}")
                samples = common.interleave(
                    args,
                    {side: at(side, method, identity) for side, identity in identities.items()}
                )
                found.append(Row(f"gRPC {method}, {what}", "/s", least, least, True, **samples))

        against_etcd("certificates", (4, 5), secure)
        plain = {}
        try:
            for side in secure:
                plain[side] = Identity(log_in(servers[side], args.dir / f"tokens-{side}"))
        except grpc.RpcError as error:
            common.progress(f"could not create users on {side}: {error.details()}")
            return found
        against_etcd("users", (5, 7), plain)
        both = {side: identity._replace(tokens=plain[side].tokens)
                for side, identity in secure.items()}
        against_etcd("users and certificates", (4, 5), both)
        if "kvnode" in plain:
            found += _against_itself(args, servers, plain["kvnode"], at)
    return found


def _against_itself(args: argparse.Namespace, servers: dict[str, Server], identity: Identity,
                    at: Callable[[str, str, Identity], Measure]) -> list[Row]:
    """Compares kvnode with and without users, and with and without concurrent logins."""
    found = []
    for method in ("Put", "Range"):
        common.progress(f"{method}, against kvnode without users")
        pairs = [
            (at("open", method, ANONYMOUS)(0), at("kvnode", method, identity)(0))
            for _ in range(args.rounds)
        ]
        ratios = [users.value / free.value for free, users in pairs]
        found.append(Row(f"gRPC {method}, users, against kvnode without users", "/s", 0.9, 1, True,
                         kvnode=[users for _, users in pairs], ratios=ratios))  # fmt: skip
    common.progress("Put, while others log in")
    node, body = servers["kvnode"], h2.put_body(args.seed, args.dir)
    request = pb.AuthenticateRequest(name="u0", password=PASSWORD)
    login = h2.body_of(request, args.dir / "login.grpc")
    put = partial(load.run, node, "/etcdserverpb.KV/Put", body, identity, 10, 1,
                  args.seconds, "p99_us")
    samples, ratios = [], []
    for _ in range(args.rounds):
        quiet = put()
        words = load.command_line(node, LOGIN, login, ANONYMOUS, 10, 10, args.seconds + 4)
        with subprocess.Popen(words, stdout=subprocess.DEVNULL) as others:
            samples.append(put())
            others.terminate()
        ratios.append(samples[-1].value / quiet.value)
    found.append(Row("gRPC Put p99, 10 x 1, while others log in, against quiet", "us", 2, 1, False,
                     kvnode=samples, ratios=ratios))  # fmt: skip
    return found


if __name__ == "__main__":
    common.script(__doc__.splitlines()[0], rows)
