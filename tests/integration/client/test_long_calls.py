"""Long maintenance calls outlast the client's timeout, but end if their member fails."""

import asyncio
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest

from kvnode import AsyncClient, Client
from kvnode.base.errors import PeerError
from kvnode.cli.global_flags import COMMAND_SECONDS
from kvnode.cli.main import run
from tests.support.servers.node import Node
from tests.support.servers.process import free_ports, send_signal

TIMEOUT_SECONDS = 2.0


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize("is_native", [False, True])
@pytest.mark.parametrize("fault", [None, signal.SIGKILL, signal.SIGSTOP])
def test_a_long_call_ends_with_its_work_or_its_member(
    tmp_path: Path, is_native: bool, fault: int | None
) -> None:
    busy = tmp_path / "busy"
    node = Node(tmp_path / "data", env={"KVNODE_TEST_BUSY_FILE": str(busy)})

    async def maintain() -> None:
        url = node.endpoint if is_native else f"http://{node.address}"
        async with AsyncClient(url, TIMEOUT_SECONDS) as client:
            revision = (await client.put("key", timeout=60)).revision
            busy.touch()
            calls = client.defragment(), client.compact(revision, physical=True)
            tasks = [asyncio.ensure_future(call) for call in calls]
            done, _ = await asyncio.wait(tasks, timeout=2 * TIMEOUT_SECONDS)
            assert not done
            if fault == signal.SIGKILL:
                node.kill()
            elif fault:
                for pid in node.pids():
                    send_signal(pid, fault)
            busy.unlink()
            for result in await asyncio.gather(*tasks, return_exceptions=True):
                assert isinstance(result, PeerError) if fault else result.header is not None

    node.start()
    try:
        asyncio.run(asyncio.wait_for(maintain(), 60))
    finally:
        node.kill()


def test_a_long_call_must_reach_a_member_in_time() -> None:
    (port,) = free_ports(1)
    for scheme in "http", "tcp":
        with Client(f"{scheme}://127.0.0.1:{port}", 0.05) as client, pytest.raises(PeerError):
            client.defragment()


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize("command", ["defrag", "compaction --physical 1", "endpoint hashkv"])
def test_only_a_given_timeout_ends_a_command(command: str) -> None:
    class SlowMember(grpc.GenericRpcHandler):
        def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler | None:
            if details.method.endswith(("/Defragment", "/Compact", "/HashKV")):
                return grpc.unary_unary_rpc_method_handler(respond)
            return None

    def respond(request: bytes, context: object) -> bytes:
        time.sleep(COMMAND_SECONDS + 1)
        return b""

    with ThreadPoolExecutor(2) as pool:
        server = grpc.server(pool, [SlowMember()], options=[("grpc.http2.max_ping_strikes", 0)])
        port = server.add_insecure_port("127.0.0.1:0")
        words = [*command.split(), f"--endpoints=http://127.0.0.1:{port}"]
        server.start()
        try:
            assert run([*words, "--command-timeout=500ms"]) != 0
            assert run(words) == 0
        finally:
            server.stop(0)
