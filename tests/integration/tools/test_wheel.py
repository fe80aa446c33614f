"""Tests the output of `make wheel` outside the repository.

The wheel must work in a clean environment without a compiler, and the sdist must build.
"""

import os
import re
import shutil
import signal
import subprocess
import sys
import tarfile
import urllib.request
import zipfile
from http.cookiejar import CookieJar
from pathlib import Path

import pyarrow
import pytest
from pyarrow import parquet

from kvnode import __version__
from kvnode.base import typed_modules
from tests.support.checkers.pages import CONSOLE, check_console
from tests.support.paths import ROOT
from tests.support.servers.node import Node
from tests.support.servers.process import Server, free_base_port, free_ports

README = (ROOT / "README.md").read_text()
PYTHON = re.compile(r"^```python\n(.*?)^```", re.S | re.M)
BENCH = "bench put --rate 100 --duration 1s --report report.html"
COMMANDS = {
    "": [
        "put a 1",
        "get a -w json",
        "lock a -- ls",
        "member list",
        "endpoint status",
        "snapshot save saved.db",
        "snapshot status saved.db",
        "exec --prefix /none/ --allow-empty -- ls",
        "version",
    ],
    "arrow": ["import prices.parquet --prefix /prices/ --key-template {sku}"],
    "backup": [
        "backup --archive plain",
        "backup list --archive plain",
        "backup restore --archive plain --data-dir r",
        "backup prune --archive archive",
        "history --archive archive --prefix /shop/",
        "export --archive archive --prefix /shop/",
    ],
    "bench": [BENCH],
    "import": [
        """validate examples/shop --schema <(echo '{"required": ["web"]}')""",
        "import examples/shop --prefix /shop/",
        "export --prefix /shop/ --format yaml",
        "history --prefix /shop/",
        "du",
        "snapshot save saved.db",
        "du --snapshot saved.db",
    ],
    "render": ["render examples/shop/web.yml out --prefix /shop/"],
    "server": [
        "completion bash",
        "snapshot save saved.db",
        "snapshot status saved.db",
        "snapshot restore saved.db --data-dir r",
        "verify r",
        "conformance --help",
    ],
    "ui": [],
}
"""What must work with only this extra."""
NEED_AN_EXTRA = {
    "serve": "server",
    "completion bash": "server",
    "snapshot restore saved.db --data-dir r": "server",
    "config show --config-file examples/shop/web.yml": "server",
    "backup --archive plain": "backup",
    BENCH: "bench",
    "du": "import",
    "ui": "ui",
    COMMANDS["render"][0]: "render",
}


class Installed:
    """A clean environment with the wheel and the examples. Its PATH has no compiler."""

    def __init__(self, folder: Path, dist: Path, extras: str) -> None:
        self.folder, self.bin = folder, folder / ".venv" / "bin"
        subprocess.run([sys.executable, "-m", "venv", "--without-pip", self.bin.parent], check=True)
        for name in "bash", "ls", "tail", "uname":
            (self.bin / name).symlink_to(shutil.which(name) or name)
        self.env = {"PATH": str(self.bin), "PYTHONPATH": "", "LD_LIBRARY_PATH": ""}
        (wheel,) = dist.glob("*.whl")
        self.check(
            sys.executable,
            "-m",
            "pip",
            "--python",
            str(self.bin / "python"),
            "install",
            "--only-binary=:all:",
            "--no-compile",
            f"{wheel}[{extras}]".removesuffix("[]"),
        )
        shutil.copytree(ROOT / "examples", folder / "examples")

    def run(self, *words: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            words,
            cwd=self.folder,
            env=os.environ | self.env,
            text=True,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=600,
        )

    def check(self, *words: str) -> str:
        done = self.run(*words)
        assert done.returncode == 0, f"{words}\n{done.stdout}"
        return done.stdout

    def start(self, ready: str, *words: str) -> Server:
        """Returns a `kvnode` command, which has started once it has printed `ready`."""
        return Server([str(self.bin / "kvnode"), *words], lambda line: ready in line, self.env)

    def check_ui(self) -> None:
        with self.start("The console is at", "ui", "--no-browser") as console:
            url = console.tail[-1].split()[-1]
            browser = urllib.request.build_opener(
                urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor(CookieJar())
            )
            with browser.open(url, timeout=60) as page:
                assert page.read() == (ROOT / "kvnode/console/static/index.html").read_bytes()


@pytest.fixture(scope="module")
def dist(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder with the output of `make wheel`."""
    folder = tmp_path_factory.mktemp("dist")
    subprocess.run(
        ["make", "--assume-old=setup", "wheel", f"VENV={sys.prefix}", f"DIST={folder}"],
        cwd=ROOT,
        check=True,
    )
    return folder


def files_in(*folders: str) -> set[str]:
    """Returns the files in these folders of the repository, except compiled ones."""
    return {
        str(path.relative_to(ROOT))
        for folder in folders
        for path in (ROOT / folder).rglob("*")
        if path.is_file() and path.suffix not in (".so", ".pyc")
    }


@pytest.mark.slow(seconds=90)
def test_the_wheel_has_every_file(dist: Path) -> None:
    (wheel,) = dist.glob(f"kvnode-{__version__}-*-manylinux*.whl")
    with zipfile.ZipFile(wheel) as archive:
        names = {
            re.sub(r"\.cpython-.*\.so$", ".pyx", name)
            for name in archive.namelist()
            if not name.endswith("/")
        }
    names.remove("kvnode/_core/_cython_runtime.pyx")  # this extension has no source file
    typed = {str(path.relative_to(ROOT).with_suffix(".pyx")) for path in typed_modules.sources()}
    info = f"kvnode-{__version__}.dist-info/"
    assert {name for name in names if not name.startswith((info, "kvnode.libs/"))} == {
        name for name in files_in("kvnode") if not name.endswith(".h")
    } | typed
    bundled = re.findall(r"kvnode\.libs/lib(\w+)-", " ".join(names))
    assert sorted(bundled) == ["lmdb", "nghttp2"]
    assert {f"{info}licenses/licenses/{name}.txt" for name in bundled} <= names
    assert f"{info}licenses/LICENSE" in names


@pytest.mark.slow(seconds=180)
def test_the_examples_of_the_readme_run(dist: Path, tmp_path: Path) -> None:
    guide = (ROOT / "docs/guides/install.md").read_text()
    (extras,) = re.findall(r"pip install .*\.whl\)\[(.*)\]", guide)
    installed = Installed(tmp_path, dist, extras)
    port, zmq_port, peer_port = free_ports(3)
    installed.env["KVNODE_ENDPOINTS"] = address = f"127.0.0.1:{port}"
    with installed.start(
        '"msg":"ready"',
        "serve",
        f"--data-dir={tmp_path / 'data'}",
        f"--listen-client-urls=http://{address}",
        f"--listen-zmq-urls=tcp://127.0.0.1:{zmq_port}",
        f"--listen-peer-urls=http://127.0.0.1:{peer_port}",
    ) as node:
        assert CONSOLE.findall(README) and PYTHON.findall(README)
        check_console(CONSOLE.findall(README), installed.run)
        for code in PYTHON.findall(README):
            installed.check("python", "-c", code.replace(":2382", f":{zmq_port}"))
        installed.check("kvnode", *BENCH.split())
        installed.check("kvnode", "defrag")  # the package `lmdb` must fit the bundled library
        installed.check_ui()
        native = f"--endpoints=tcp://127.0.0.1:{zmq_port}"
        assert installed.check("kvnode", native, "get", "/report") == "/report\ndone\n"
        maps = "".join(Path(f"/proc/{pid}/maps").read_text() for pid in node.pids())
        assert {
            Path(path).parent.name for path in re.findall(r"/\S*/lib(?:lmdb|nghttp2)\S*", maps)
        } == {"kvnode.libs"}
        os.kill(node.pid, signal.SIGQUIT)
        node.wait_line("_10event_loop_")  # The stacks name the static functions of an extension.
        assert node.wait_end() == -signal.SIGQUIT
    base = free_base_port(34)
    with installed.start(
        "ready: ", "dev", "--nodes=3", f"--base-port={base}", f"--data-dir={tmp_path / 'dev'}"
    ):
        installed.env["KVNODE_ENDPOINTS"] = f"127.0.0.1:{base}"
        assert installed.check("kvnode", "endpoint", "health", "--cluster").count("is healthy") == 3


@pytest.mark.slow(seconds=120)
@pytest.mark.parametrize("extra", COMMANDS)
def test_each_extra_is_enough_for_its_commands(dist: Path, tmp_path: Path, extra: str) -> None:
    installed = Installed(tmp_path, dist, extra)
    with Node(tmp_path / "data") as node:
        installed.env["KVNODE_ENDPOINTS"] = node.address
        installed.check("kvnode", "put", "/shop/a", "1")
        if extra == "arrow":
            parquet.write_table(pyarrow.table({"sku": ["a1"]}), tmp_path / "prices.parquet")
        if extra == "backup":
            with installed.start(
                "is verified", "backup", "--follow", f"--archive={tmp_path}/archive"
            ):
                installed.check(
                    "kvnode", "backup", "verify", "--archive=archive", f"--against={node.address}"
                )
        for command in COMMANDS[extra]:
            installed.check("bash", "-c", f"kvnode {command}")
        if extra == "ui":
            installed.check_ui()
    if not extra:
        packages = {path.name.partition("-")[0] for path in tmp_path.glob(".venv/**/*.dist-info")}
        assert packages == {"kvnode", "dnspython", "pyzmq", "setproctitle"}
        for command, needed in NEED_AN_EXTRA.items():
            done = installed.run("kvnode", *command.split())
            assert done.returncode == 1 and f"the extra `{needed}`" in done.stdout, done


@pytest.mark.slow(seconds=180)
def test_source_distribution_builds(dist: Path, tmp_path: Path) -> None:
    """Builds two representative extensions: one in C, and one in C++ that uses a library."""
    (packed,) = dist.glob("kvnode-*.tar.gz")
    with tarfile.open(packed) as archive:
        names = {name.partition("/")[2] for name in archive.getnames()}
    assert files_in("kvnode", "licenses", "examples") - names == set()
    subprocess.run(
        [
            sys.executable,
            "-m",
            "pip",
            "wheel",
            "-q",
            "--no-deps",
            "--no-build-isolation",
            "-w",
            tmp_path,
            packed,
        ],
        check=True,
        env={**os.environ, "KVNODE_EXT": "crc32c,web_calls"},
    )
    assert list(tmp_path.glob("*.whl"))
