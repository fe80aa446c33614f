"""Checks that real nginx follows its configuration through `kvnode render`."""

from contextlib import suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path

import pytest

from kvnode import Client, pipeline
from tests.ecosystem import programs
from tests.ecosystem.suite import need
from tests.ecosystem.targets import SINGLE, Target
from tests.support.clients.commands import in_background
from tests.support.servers.process import Server, free_ports
from tests.support.waiting import wait_until

TEMPLATE = """
pid nginx.pid;
error_log stderr notice;
events {}
http {
    access_log off;
    {% for kind in "client_body proxy fastcgi uwsgi scgi".split() %}
    {{ kind }}_temp_path temp;
    {% endfor %}
    server {
        listen 127.0.0.1:{{ key("port") }};
        return 200 "{{ keys('words').values() | join(' ') }}";
    }
}
"""


@pytest.mark.parametrize("server", SINGLE, indirect=True)
def test_nginx_follows_imports_and_survives_mistakes(server: Target, tmp_path: Path) -> None:
    def page() -> str:
        connection = HTTPConnection("127.0.0.1", port, timeout=30)
        with suppress(OSError, HTTPException):
            connection.request("GET", "/", headers={"Connection": "close"})
            with connection.getresponse() as response:
                return response.read().decode()
        connection.close()
        return ""

    def publish(words: str, **others: str) -> None:
        keys = {f"words/{number}": word for number, word in enumerate(words.split())}
        pipeline.plan(client, keys | others, prefix="/web/", prune=True).apply()

    nginx = f"{need(programs.tool, 'nginx', '/usr/sbin')} -e stderr -p {tmp_path}"
    (port,), file, reloads = free_ports(1), tmp_path / "nginx.conf", tmp_path / "reloads"
    (tmp_path / "nginx.j2").write_text(TEMPLATE)
    command = f"render {tmp_path}/nginx.j2 {file} --prefix /web --check '{nginx} -t -c {{file}}'"
    watch = f"{command} --follow --reload '{nginx} -c {file} -s reload && echo >> {reloads}'"
    with Client(server.urls, timeout=60) as client:
        publish("a b c", port=str(port))
        with in_background(server.urls, command) as once:
            assert once.wait_end() == 0
        running = Server(
            [*nginx.split(), "-c", str(file), "-g", "daemon off;"],
            lambda line: "start worker process" in line,
        )
        with running:
            assert page() == "a b c"
            publish("d e f", port=str(port))
            with in_background(server.urls, watch) as render:
                wait_until(lambda: page() == "d e f", "the import is served")
                running.wait_line("exited with code 0")  # until then, the old worker may answer
                good = file.read_bytes()
                publish("g h i", port="99999")
                render.wait_line("invalid port")
                publish("g h i")
                render.wait_line("the key '/web/port' does not exist")
                server.members[0].stop()
                assert (file.read_bytes(), page()) == (good, "d e f")
                server.members[0].start()
                client.get("any")
                publish("j k l", port=str(port))
                wait_until(lambda: page() == "j k l", "the next good value is served")
                render.wait_line("recovered from the error")
    assert reloads.read_text() == "\n\n"
