"""A token expires in any spelling, and no secret appears in the server log or on a status page."""

import json
import time
import urllib.request
from contextlib import closing
from itertools import product
from pathlib import Path

import jwt
from websockets.sync.client import connect

from kvnode.base.codes import Code, Grpc, Kind
from kvnode.client.client import Client
from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.proto import rpc_pb2 as pb
from tests.support.clients.binding import HELLO, HELLO_OK, Binding, put
from tests.support.clients.users import FLAGS, Server
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

KEY = b"k" * 32
JWT_KEY = jwt.Key.from_secret(KEY)


def test_a_signed_token_expires_in_every_spelling(tmp_path: Path) -> None:
    (tmp_path / "key").write_bytes(KEY)
    flag = f"--auth-token=jwt,sign-method=HS256,priv-key={tmp_path / 'key'}"
    with Node(tmp_path / "data", *FLAGS, flag) as node:
        server = Server(node.port)
        server.start_auth()
        claims = jwt.decode(server.tokens["root"], JWT_KEY)

        def statuses() -> set[int]:
            token = jwt.encode(claims, JWT_KEY)
            server.tokens |= {"bare": token, "bearer": f"Bearer {token}"}
            answers = [
                server.call("KV/Range", pb.RangeRequest(key=b"k"), spelling)
                for spelling in ("bare", "bearer")
            ]
            return {answer[0] if isinstance(answer, tuple) else Grpc.OK for answer in answers}

        def used_in_time() -> bool:
            claims["exp"] = int(time.time()) + 1
            return statuses() == {Grpc.OK}

        wait_until(used_in_time, "a valid token")
        wait_until(lambda: time.time() >= claims["exp"], "its end")
        assert statuses() == {Grpc.UNAUTHENTICATED}


def test_a_signed_token_expires_on_an_open_native_connection(tmp_path: Path) -> None:
    (tmp_path / "key").write_bytes(KEY)
    flag = f"--auth-token=jwt,sign-method=HS256,priv-key={tmp_path / 'key'}"
    with Node(tmp_path / "data", *FLAGS, flag) as node, closing(Binding(node.endpoint)) as binding:
        server = Server(node.port)
        server.start_auth()
        claims = jwt.decode(server.tokens["root"], JWT_KEY)

        def logged_in() -> bool:
            claims["exp"] = int(time.time()) + 1
            hello = kvnodepb.Hello(version_min=1, version_max=1, token=jwt.encode(claims, JWT_KEY))
            binding.send(HELLO, hello.SerializeToString())
            return binding.receive()[0] == HELLO_OK

        wait_until(logged_in, "a valid token")
        wait_until(lambda: time.time() >= claims["exp"], "its end")
        binding.request((1, Kind.PUT, 0, put(b"k", b"v")))
        assert binding.receive()[-1][8] == Code.INVALID_AUTH_TOKEN


def test_the_client_accepts_a_token_with_the_newline_of_its_file(tmp_path: Path) -> None:
    with Node(tmp_path / "data", *FLAGS) as node:
        server = Server(node.port)
        server.start_auth()
        line = server.tokens["root"] + "\n"
        for url, token in product((node.endpoint, f"http://{node.address}"), (line, lambda: line)):
            with Client(url, timeout=30, token=token) as client:
                client.put("k", "v")


def test_no_secret_is_shown(tmp_path: Path) -> None:
    log = tmp_path / "log"
    flags = (
        "--log-level=debug",
        f"--log-outputs=stderr,{log}",
        "--log-format=json",
        "--discovery-password=hunter2",
        "--discovery-user",
        "al:hunter2",
    )
    with Node(tmp_path / "data", *FLAGS, *flags) as node:
        server = Server(node.port)
        server.start_auth()
        server.done("Auth/UserAdd", pb.AuthUserAddRequest(name="al", password="hunter2"))
        server.log_in("al", "hunter2, mistyped")
        with Client(node.endpoint, user="al", password="hunter2") as client:
            client.status()
        token = server.tokens["root"]
        with connect(
            f"ws://{node.address}/v3/auth/authenticate?{token}",
            additional_headers={"Authorization": token},
        ) as socket:
            socket.send(json.dumps({"name": "al", "password": "hunter2"}))
            issued = json.loads(socket.recv(30))["token"]
        with urllib.request.urlopen(f"http://{node.address}/debug/vars", timeout=30) as page:
            shown = page.read().decode()
    shown += log.read_text()
    assert "gateway is ready" in shown and "--discovery-user" in shown
    assert not [secret for secret in ("hunter2", token, issued) if secret in shown]
