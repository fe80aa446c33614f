"""Runs the certificate instructions of the guide to TLS, starting from an empty folder."""

import os
import re
import shlex
import socket
import ssl
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPSConnection
from pathlib import Path
from urllib.request import urlopen

import pytest

from kvnode.proto import kvnodepb_pb2 as kvnodepb
from tests.support.clients.binding import HELLO, HELLO_OK, MESSAGE
from tests.support.servers.authority import Authority, client_context
from tests.support.servers.etcd import find
from tests.support.servers.node import ROOT, Node, _is_ready
from tests.support.servers.process import Server, free_ports, move_ports
from tests.support.waiting import wait_until

PAGE = (ROOT / "docs/guides/set-up-tls.md").read_text()
CLIENT_TLS, PEER_TLS = PAGE.split("\n## Set up peer TLS between members\n")
PYTHON = shlex.quote(sys.executable)


@pytest.mark.slow(seconds=30)
def test_members(tmp_path: Path) -> None:
    """Three members serve clients over TLS, protect their native ports, and survive losing one."""
    text, ports = PEER_TLS, free_ports(9)
    usual = (12379, 12380, 22379, 22380, 32379, 32380)
    text = move_ports(text, {port: ports.pop() for port in usual})
    first, keys, *_ = re.findall(r"^```sh\n(.*?)^```", CLIENT_TLS, re.M | re.S)
    common, *members, use, degraded = re.findall(r"^```sh\n(.*?)^```", text, re.M | re.S)

    def run(script: str, status: int = 0) -> str:
        done = subprocess.run(
            ["bash", "-ec", f'kvnode() {{ {PYTHON} -m kvnode "$@"; }}\n{script}'],
            env={"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT), "HOME": str(tmp_path)},
            cwd=tmp_path,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert done.returncode == status, done.stderr
        return done.stdout + done.stderr

    run(first + keys)
    native = f"tcp://127.0.0.1:{ports[0]}"
    servers = [
        Server(
            [
                "bash",
                "-c",
                f"cd {tmp_path}; {common} exec {PYTHON} -m {member.strip()} "
                f"--listen-zmq-urls=tcp://127.0.0.1:{ports.pop()}",
            ],
            _is_ready,
            {"PYTHONPATH": str(ROOT)},
        )
        for member in members
    ]
    with ThreadPoolExecutor(3) as pool, ExitStack() as stopped:
        for server in servers:
            stopped.callback(server.stop)
        list(pool.map(Server.start, servers))
        url = re.search(r"https://\S+", members[0])[0]  # type: ignore[index]
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(tmp_path / "certs/ca.crt")
        context.load_cert_chain(
            tmp_path / "certs/users/alice/client.crt", tmp_path / "certs/users/alice/client.key"
        )
        page = urlopen(f"{url}/metrics", timeout=20, context=context).read().decode()
        assert 'kvnode_certificate_end_seconds{certificate="peer-server"}' in page
        assert "OK\ngreeting\nhello\n" in run(use)
        peer_port = int(re.search(r"peer-urls=\S+:(\d+)", members[0])[1])  # type: ignore[index]
        context.load_verify_locations(tmp_path / "certs/peer-ca.crt")
        with (
            socket.create_connection(("127.0.0.1", peer_port), 20) as raw,
            pytest.raises(ssl.SSLError, match="UNKNOWN_CA"),  # alice is not a member
            context.wrap_socket(raw, server_hostname="localhost") as alice,
        ):
            alice.recv(1)
        assert "--curve-key" in run(f"kvnode --endpoints {native} --command-timeout 1s get a", 1)
        servers[0].stop()
        degraded = degraded.replace("endpoint health", "endpoint health --command-timeout 2s")
        shown = run("".join(re.findall(r"^export .*\n", use, re.M)) + degraded, 1)
        assert "hello again\n" in shown and shown.count("is healthy") == 2


def test_every_command(tmp_path: Path) -> None:
    text = CLIENT_TLS
    ports = dict(zip((2379, 2382, 2380), free_ports(3), strict=True))
    text = move_ports(text, ports)
    native = re.search(r"tcp://\S+:\d+", text)[0]  # type: ignore[index]
    peers = f"--listen-peer-urls=http://127.0.0.1:{ports[2380]}"
    programs = tmp_path / "bin"
    programs.mkdir()
    (programs / "etcdctl").symlink_to(find("etcdctl") or programs / "kvnode")
    (programs / "kvnode").write_text(f'#!/bin/sh\nexec {PYTHON} -m kvnode "$@"\n')
    (programs / "kvnode").chmod(0o755)
    environ = {"PATH": f"{programs}:{os.environ['PATH']}", "PYTHONPATH": str(ROOT),
               "HOME": str(tmp_path)}  # fmt: skip
    folder = tmp_path / "empty"
    folder.mkdir()
    outputs, before, server = [], "", None
    try:
        for language, block in re.findall(r"^```(\w+)\n(.*?)^```", text, re.MULTILINE | re.DOTALL):
            if language == "python":
                hello = kvnodepb.Hello(version_min=1, version_max=1).SerializeToString()
                message = MESSAGE.pack(b"KVN1", HELLO, 0, 0, 0, 0, 0, 0) + hello
                handshake = f"client.send({message!r})\nassert client.poll(20_000)\n"
                handshake += f"assert client.recv()[4] == {HELLO_OK}\nclient.close(0)\n"
                subprocess.run([sys.executable, "-c", block + handshake], check=True, cwd=folder,
                               timeout=60)  # fmt: skip
            elif block.startswith("kvnode --data-dir"):
                words = f"cd {folder}; exec {block.strip()} {peers} --listen-zmq-urls={native}"
                server = Server(["bash", "-c", words], _is_ready, environ)
                server.start()
            else:
                done = subprocess.run(
                    ["bash", "-ec", before + block], check=True, cwd=folder, env=environ,
                    stdout=subprocess.PIPE, text=True, timeout=60,
                )  # fmt: skip
                outputs.append(done.stdout)
                before += "".join(re.findall(r"^export .*\n", block, re.MULTILINE))
    finally:
        if server is not None:
            server.stop()
    assert outputs[1:4] == ["", "OK\ngreeting\nhello\n", "greeting\nhello\n"]
    assert outputs[4].endswith("Authentication Enabled\nOK\ngreeting\nhello, alice\n")


@pytest.mark.slow(seconds=10)
def test_only_the_last_step_of_changing_the_ca_ends_open_connections(tmp_path: Path) -> None:
    assert "5. Restart each member" in PAGE
    old, new = Authority(tmp_path, "old"), Authority(tmp_path, "new")
    own, stolen = new.server(), old.issue("root")
    trusted = tmp_path / "trusted.crt"
    trusted.write_bytes(old.root.cert.read_bytes() + new.root.cert.read_bytes())
    files = f"--cert-file={own.cert}", f"--key-file={own.key}", f"--trusted-ca-file={trusted}"
    node, (port,) = Node(tmp_path / "data", "--client-cert-auth", *files), free_ports(1)
    node.argv += ["--listen-client-urls", f"http://{node.address},https://127.0.0.1:{port}"]
    context = client_context(new.root.cert)
    context.load_cert_chain(stolen.cert, stolen.key)

    def connect() -> closing[HTTPSConnection]:
        return closing(HTTPSConnection("127.0.0.1", port, timeout=60, context=context))

    def can_read(connection: HTTPSConnection) -> bool:
        try:
            connection.request("POST", "/v3/kv/range", '{"key": "aw=="}')
            return b"revision" in connection.getresponse().read()
        except OSError:
            return False

    def refuses_new_connections() -> bool:
        with connect() as connection:
            return not can_read(connection)

    with connect() as thief:
        with node:
            assert can_read(thief)
            trusted.write_bytes(new.root.cert.read_bytes())
            wait_until(refuses_new_connections, pause=0.2)
            node.wait_line("a client was refused: unable to get local issuer certificate")
            assert can_read(thief)
        with node:
            assert not can_read(thief) and refuses_new_connections()
