"""Fetches and builds pinned versions of third-party clients, and caches them in build/clients.

The sources are in tests/ecosystem/{go,go_old,coredns,python,node,java,spring,rust}.
The tests in this folder and tests/faults/processes/test_clientv3_kill.py run the results.

Invariants:
1. A program is rebuilt only when its files or its tool's version change. A stamp file holds their
   checksum, and a lock serializes concurrent test runs.
2. A missing tool or a failed download raises `Missing`, which skips the test. A compile error fails
   the test.
3. Each language's package manager does the fetching, with its usual configuration. Versions are
   pinned by go.sum, package-lock.json, Cargo.lock, pom.xml and the requirements files.
"""

import contextlib
import fcntl
import hashlib
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

HERE = Path(__file__).resolve().parent
BUILT = HERE.parents[1] / "build" / "clients"
BINDINGS = HERE.parents[1] / "bindings"
FETCH_SECONDS_MAX = 600
BUILD_SECONDS_MAX = 900
_ADDRESS = 'std::env::var("TEST_ENDPOINT").unwrap().split(",").collect::<Vec<_>>()'
ENV: Mapping[str, str] = os.environ | {"GOTOOLCHAIN": "local", "GOFLAGS": "-buildvcs=false"}


class Missing(Exception):
    """A program is not available on this machine. The message is used as the skip reason."""


def tool(name: str, *more_places: str) -> str:
    """Returns the path of an installed tool, or raises `Missing`."""
    places = os.pathsep.join([os.environ.get("PATH", ""), *more_places])
    found = shutil.which(name, path=places)
    if found is None:
        raise Missing(f"{name} is not installed")
    return found


def _tail(text: str) -> str:
    return "\n".join(text.strip().splitlines()[-8:])


def fetch(argv: Sequence[str], folder: Path) -> None:
    """Runs a command that downloads packages. Raises `Missing` if it fails."""
    try:
        done = subprocess.run(
            argv, cwd=folder, env=ENV, capture_output=True, text=True, timeout=FETCH_SECONDS_MAX
        )
    except subprocess.TimeoutExpired:
        raise Missing(f"{Path(argv[0]).name}: download took over {FETCH_SECONDS_MAX} s") from None
    if done.returncode != 0:
        raise Missing(f"{Path(argv[0]).name}: download failed\n{_tail(done.stdout + done.stderr)}")


def build(argv: Sequence[str], folder: Path, env: Mapping[str, str] | None = None) -> str:
    """Runs a command that must succeed and returns its standard output."""
    done = subprocess.run(
        argv,
        cwd=folder,
        env=env or ENV,
        capture_output=True,
        text=True,
        timeout=BUILD_SECONDS_MAX,
    )
    assert done.returncode == 0, f"{' '.join(argv)}\n{done.stdout[-4000:]}{done.stderr[-4000:]}"
    return done.stdout


def _checksum(folder: Path, names: Sequence[str], tool_version: str) -> str:
    digest = hashlib.sha256(tool_version.encode())
    for path in sorted(folder.rglob("*")):
        below = path.relative_to(folder)
        if path.is_file() and (not names or below.parts[0] in names):
            digest.update(f"{below}\0".encode() + path.read_bytes())
    return digest.hexdigest()


@contextlib.contextmanager
def _locked(name: str) -> Iterator[None]:
    BUILT.mkdir(parents=True, exist_ok=True)
    with (BUILT / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def cached(
    name: str,
    source: Path,
    version: str,
    make: Callable[[Path], None],
    names: Sequence[str] = (),
) -> Path:
    """Returns a program's folder. Calls `make` first if `source` (or `names` in it) has changed."""
    with _locked(name):
        folder, stamp = BUILT / name, BUILT / f"{name}.stamp"
        wanted = _checksum(source, names, version)
        if not stamp.is_file() or stamp.read_text() != wanted:
            stamp.unlink(missing_ok=True)
            folder.mkdir(exist_ok=True)
            make(folder)
            stamp.write_text(wanted)
    return folder


def go(module: str, program: str) -> Path:
    """Builds the Go `program`: a folder in tests/ecosystem/`module`, or "." for its root."""
    compiler = tool("go", "/usr/local/go/bin")
    version = build([compiler, "version"], HERE)
    source = HERE / module
    name = module if program == "." else f"{module}-{program}"

    def make(folder: Path) -> None:
        fetch([compiler, "mod", "download"], source)
        build([compiler, "build", "-o", str(folder / name), f"./{program}"], source)

    return cached(name, source, version, make, ("go.mod", "go.sum", program, "main.go")) / name


def old_go(client: str) -> Path:
    """Builds the main cases of go/suite with the older client that go_old/`client`.mod pins."""
    compiler = tool("go", "/usr/local/go/bin")
    pins, suite = HERE / "go_old", HERE / "go" / "suite"
    version = build([compiler, "version"], HERE) + _checksum(suite, (), "")

    def make(folder: Path) -> None:
        for kind in ("mod", "sum"):
            shutil.copy(pins / f"{client}.{kind}", folder / f"go.{kind}")
        for name in ("main", "kv", "lease", "watch", "concurrency", "users"):
            text = (suite / f"{name}.go").read_text()
            if client.startswith("3.4."):  # the packages have moved since
                text = text.replace("etcd/client/v3", "etcd/clientv3")
                text = text.replace("etcd/api/v3/", "etcd/etcdserver/api/")
            (folder / f"{name}.go").write_text(text)
        fetch([compiler, "mod", "download"], folder)
        build([compiler, "build", "-o", "suite", "."], folder)

    return cached(f"go-{client}", pins, version, make, (f"{client}.mod", f"{client}.sum")) / "suite"


def python(name: str) -> Path:
    """Installs python/`name`.txt in a virtual environment and returns its interpreter."""
    source = HERE / "python"

    def make(folder: Path) -> None:
        shutil.rmtree(folder)
        build([sys.executable, "-m", "venv", str(folder)], HERE)
        pip = [str(folder / "bin/python"), "-m", "pip", "-q", "--disable-pip-version-check"]
        fetch([*pip, "install", "-r", str(source / f"{name}.txt")], HERE)

    return cached(f"py-{name}", source, sys.version, make, (f"{name}.txt",)) / "bin/python"


def python_source(name: str, version: str, interpreter: Path) -> Path:
    """Downloads and unpacks a Python package's source distribution, which includes its tests."""

    def make(folder: Path) -> None:
        fetch(
            [
                str(interpreter),
                "-m",
                "pip",
                "-q",
                "--disable-pip-version-check",
                "download",
                "--no-deps",
                "--no-build-isolation",
                "--no-binary",
                ":all:",
                "-d",
                str(folder),
                f"{name}=={version}",
            ],
            HERE,
        )
        archive = next(folder.glob("*.tar.gz"))
        shutil.unpack_archive(archive, folder)

    return cached(f"src-{name}", HERE / "python", version, make, (f"{name}.txt",)) / (
        f"{name}-{version}"
    )


def node(source: Path = HERE / "node") -> Path:
    """Installs the package.json in `source` and returns the folder that contains node_modules."""
    npm = tool("npm")
    version = build([tool("node"), "--version"], HERE)

    def make(folder: Path) -> None:
        for name in ("package.json", "package-lock.json"):
            shutil.copy(source / name, folder)
        fetch([npm, "ci", "--no-audit", "--no-fund", "--ignore-scripts"], folder)

    return cached(source.name, source, version, make, ("package.json", "package-lock.json"))


def javascript_binding(folder: Path, bindings: Path = BINDINGS) -> Path:
    """Copies the JavaScript binding into `folder`, prepares it for use, and returns its path."""
    source, package = bindings / "javascript", folder / "bindings" / "javascript"
    shutil.copytree(source, package, ignore=shutil.ignore_patterns("node_modules"))
    (package / "node_modules").symlink_to(node(source) / "node_modules")
    (folder / "kvnode").symlink_to(bindings.parent / "kvnode")
    build(["node", "tools/build_schemas.js"], package)
    return package


def go_binding(program: str, folder: Path, bindings: Path = BINDINGS) -> Path:
    """Builds a package or a file that uses the Go binding into `folder`, and returns its path."""
    compiler = tool("go", "/usr/local/go/bin")
    fetch([compiler, "mod", "download"], bindings / "go")
    build([compiler, "build", "-o", str(folder / "program"), program], bindings / "go")
    return folder / "program"


def java(name: str, main_class: str) -> list[str]:
    """Builds the Java program in the folder `name`, and returns the command that runs it."""
    machine, compiler, maven = tool("java"), tool("javac"), tool("mvn")
    version = build([compiler, "-version"], HERE)
    source = HERE / name

    def make(folder: Path) -> None:
        paths = folder / "classpath"
        fetch(
            [
                maven,
                "-q",
                "-B",
                "-f",
                str(source / "pom.xml"),
                "dependency:build-classpath",
                f"-Dmdep.outputFile={paths}",
            ],
            folder,
        )
        build(
            [
                compiler,
                "--release",
                "25",
                "-Xlint:all,-processing",
                "-parameters",
                "-cp",
                paths.read_text(),
                "-d",
                str(folder / "classes"),
                *map(str, sorted(source.rglob("*.java"))),
            ],
            folder,
        )

    folder = cached(name, source, version, make)
    return [
        machine,
        "-cp",
        f"{folder / 'classes'}:{(folder / 'classpath').read_text()}",
        main_class,
    ]


def _cargo() -> tuple[str, str]:
    cargo = tool("cargo", str(Path.home() / ".cargo/bin"))
    tool("protoc")
    return cargo, build([cargo, "--version"], HERE)


def rust() -> Path:
    """Builds the Rust suite and returns its path."""
    cargo, version = _cargo()
    source = HERE / "rust"

    def make(folder: Path) -> None:
        fetch([cargo, "fetch", "--locked", "-q"], source)
        build([cargo, "build", "--locked", "--offline", "-q", "--target-dir", str(folder)], source)

    return cached("rust", source, version, make, ("Cargo.toml", "Cargo.lock", "src")) / (
        "debug/clients"
    )


def rust_own_tests() -> Path:
    """Builds the etcd-client crate's tests, patched to use $TEST_ENDPOINT. Returns their folder."""
    cargo, version = _cargo()
    source = HERE / "rust"
    rust()  # fetches the crate and builds most dependencies

    def make(folder: Path) -> None:
        described = json.loads(
            build([cargo, "metadata", "--locked", "--offline", "--format-version", "1"], source)
        )
        crate = next(
            Path(entry["manifest_path"]).parent
            for entry in described["packages"]
            if entry["name"] == "etcd-client"
        )
        copy = folder / "crate"
        shutil.rmtree(copy, ignore_errors=True)
        shutil.copytree(crate, copy)
        for path in (copy / "tests").glob("*.rs"):
            text = path.read_text().replace("[DEFAULT_TEST_ENDPOINT]", _ADDRESS)
            path.write_text(text.replace('["localhost:2379"]', _ADDRESS))
        shutil.copy(source / "Cargo.lock", copy / "Cargo.lock")
        fetch(
            [
                cargo,
                "test",
                "--no-run",
                "-q",
                "--tests",
                "--config",
                "profile.test.debug=0",
                "--target-dir",
                str(BUILT / "rust"),
            ],
            copy,
        )
        found = build(
            [
                cargo,
                "test",
                "--no-run",
                "--tests",
                "--config",
                "profile.test.debug=0",
                "--message-format",
                "json",
                "--target-dir",
                str(BUILT / "rust"),
            ],
            copy,
        )
        for line in found.splitlines():
            entry = json.loads(line)
            if entry.get("executable") and entry["target"]["kind"] == ["test"]:
                shutil.copy(entry["executable"], folder / entry["target"]["name"])

    return cached("rust-own", source, version + _ADDRESS, make, ("Cargo.lock",))
