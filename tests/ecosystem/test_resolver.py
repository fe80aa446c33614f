"""Checks that etcd's gRPC resolver finds what `kvnode register` and `client.register` announce."""

from contextlib import ExitStack

from kvnode import Client
from tests.ecosystem import programs
from tests.ecosystem.suite import need
from tests.ecosystem.targets import Target
from tests.support.clients.commands import in_background
from tests.support.servers.process import Server


def test_a_grpc_client_follows_a_registered_service(server: Target) -> None:
    program = need(programs.go, "go", "resolve")
    with ExitStack() as stack:
        caller = stack.enter_context(Server([str(program), server.endpoints, "shop/api"], bool))
        _, first, second = caller.tail[0].split()
        with in_background(server.urls, f"register shop/api {first} --ttl 600"):
            caller.wait_line(f"reached {first}")
        client = stack.enter_context(Client(server.urls, timeout=60))
        with client.register("shop/api", second):
            caller.wait_line(f"reached {second}")
