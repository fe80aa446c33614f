"""Runs the release tarball on bare Debians, without Python or a network.

It is read-only, in a folder with a space, and called through a link. The user is `nobody`, and has
settings that would break any Python that heeds them.
"""

import json
import os
import re
import shlex
import tomllib
from pathlib import Path

import pytest

from kvnode.cli.catalog import COMMANDS
from tests.deploy.containers import bare_system, run
from tests.deploy.release import release_tarball, unpack
from tests.docs.links import dead_links
from tests.support.paths import DATA, ROOT
from tests.support.servers.authority import Authority
from tests.support.servers.programs import program
from tools.release import components, runtime

pytestmark = [
    pytest.mark.deploy,
    pytest.mark.timeout(3600),
    pytest.mark.skipif(os.geteuid() != 0, reason="debootstrap needs root"),
]

PLACE = "/opt/any folder"
HOSTILE = (
    "PYTHONHOME=/tmp", "PYTHONPATH=/tmp", "PYTHONEXECUTABLE=/tmp/python", "PYTHONOPTIMIZE=2",
    "PYTHONMALLOC=wrong", "PYTHONIOENCODING=wrong", "PYTHONPLATLIBDIR=wrong", "PYTHONUTF8=wrong",
)  # fmt: skip
PRELUDE = f"""
export HOME=/tmp PATH=/tmp/bin:/usr/bin:/bin KVNODE_COMMAND_TIMEOUT=60s KVNODE_DIAL_TIMEOUT=60s
mkdir bin
ln -s '{PLACE}' chosen
ln -s /tmp/chosen/bin/kvnode bin/kvnode
echo 'raise SystemExit(99)' | tee kvnode.py json.py >sitecustomize.py
start() {{  # NAME PATTERN COMMAND...: returns once the command has printed the pattern
  "${{@:3}}" >$1.log 2>&1 &
  until grep -qs "$2" $1.log; do kill -0 $! || {{ cat $1.log; return 1; }}; sleep 0.1; done
}}
trap 'echo "This failed: $BASH_COMMAND" >&2' ERR
"""
SERVE = """start node '"ready"' kvnode serve"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return unpack(tmp_path_factory.mktemp("unpacked"))


def run_bare(script: str, mounts: dict[str, Path], suite: str = "bullseye") -> str:
    """Returns the output of a bash script. `mounts` are by their paths in /etc, /opt or /srv."""
    words = [program("bwrap"), "--unshare-pid", "--unshare-net", "--die-with-parent"]
    words += ["--cap-add", "ALL", "--ro-bind", bare_system(suite), "/", "--chdir", "/tmp"]
    words += ["--proc", "/proc", "--dev", "/dev"]
    for empty in ("/tmp", "/etc", "/opt", "/srv"):
        words += ["--perms", "1777", "--tmpfs", empty]
    for path, source in (mounts | {"/etc/hosts": Path("/etc/hosts")}).items():
        words += ["--dir", Path(path).parent, "--ro-bind", source, path]
    words += ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", "--inh-caps=-all"]
    return run(*words, "env", "-i", *HOSTILE, "bash", "-ec", PRELUDE + script, seconds=900)


def test_it_has_the_pages_that_its_code_cites(folder: Path) -> None:
    code = "".join(path.read_text() for path in folder.glob("lib/*/site-packages/kvnode/**/*.py"))
    pages = set(re.findall(r"docs/[\w/-]+\.md", code))
    assert pages and not [page for page in pages if not (folder / page).exists()]


def test_it_has_the_files_that_its_manual_uses(folder: Path) -> None:
    assert not dead_links(folder)


@pytest.mark.parametrize("suite", ["bullseye", "trixie"])
def test_every_command_works(folder: Path, suite: str, tmp_path: Path) -> None:
    script = Path(__file__).with_name("every_command.sh").read_text()
    assert set(re.findall(r"kvnode ([\w-]+)", script)) == set(COMMANDS)
    run("tar", "-xf", DATA / "etcd-3.5-cluster.tar.xz", "-C", tmp_path)
    run("chmod", "-R", "a+rX", tmp_path)
    mounts = {PLACE: folder, "/srv/examples": ROOT / "examples", "/srv/etcd": tmp_path}
    run_bare(script, mounts, suite)


def test_from_unpacking_to_the_first_put() -> None:
    """With -s, it prints the time."""
    script = f"""
        mkdir '{PLACE}'
        time (tar -xzf /srv/archive -C chosen --strip-components=1
          {SERVE}; kvnode put a 1; kill $!; wait)
    """
    printed = run_bare(f"exec 2>&1 {script}", {"/srv/archive": release_tarball()})
    print(printed)
    assert printed.startswith("OK\n")


def test_exec_passes_on_exactly_the_callers_variables(folder: Path) -> None:
    variables = [*HOSTILE, "a.b=1", "c-d=2 3", "EMPTY=", "KVNODE_COMMAND_TIMEOUT=60s"]
    script = f"""{SERVE}
        env -i {shlex.join(variables)} bin/kvnode exec --prefix /a/ --allow-empty -- /usr/bin/env
    """
    assert sorted(run_bare(script, {PLACE: folder}).splitlines()) == sorted(variables)


def test_a_running_node_does_not_need_the_link(folder: Path) -> None:
    """New processes load libzmq, and a defragmentation imports further modules."""
    script = f"""{SERVE}
        ln -sfT /missing chosen
        ln -s '{PLACE}/bin/kvnode' bin/etcdctl
        kill -9 $(grep -las '^kvnode: gateway' /proc/[0-9]*/cmdline | cut -d/ -f3)
        until etcdctl put a 1; do kill -0 $!; done
        etcdctl defrag
        etcdctl version
    """
    assert "etcdctl version" in run_bare(script, {PLACE: folder})


@pytest.mark.parametrize(
    "location", ["ssl/certs/ca-certificates.crt", "pki/tls/certs/ca-bundle.crt"]
)
def test_the_systems_cas_are_found(folder: Path, location: str, tmp_path: Path) -> None:
    authority, other = Authority(tmp_path), Authority(tmp_path, "other")
    server, url = authority.server(), "https://127.0.0.1:2379"
    run("chmod", "-R", "a+rX", tmp_path)
    script = f"""{SERVE} --cert-file=/srv/cert --key-file=/srv/key \
          --listen-client-urls={url} --advertise-client-urls={url}
        kvnode put a 1 --endpoints={url}"""
    mounts = {PLACE: folder, "/srv/cert": server.cert, "/srv/key": server.key}
    assert run_bare(script, mounts | {f"/etc/{location}": authority.root.cert}) == "OK\n"
    with pytest.raises(AssertionError, match="This failed: kvnode put"):
        script = f"unset KVNODE_COMMAND_TIMEOUT KVNODE_DIAL_TIMEOUT; {script}"
        run_bare(script, mounts | {f"/etc/{location}": other.root.cert})


def test_no_folder_of_the_build_is_searched(folder: Path) -> None:
    tags = run("readelf", "--dynamic", folder / "bin/python3", *folder.rglob("*.so"))
    searched = ":".join(re.findall(r"path: \[(.*)\]", tags)).split(":")
    assert all(path.startswith("$ORIGIN") for path in searched)
    show = "import ssl, sys; print(ssl.get_default_verify_paths().openssl_capath, *sys.path)"
    of_openssl, *of_python = run(folder / "bin/python3", "-c", show).split()
    assert of_openssl == "/nonexistent/ssl/certs"
    assert all(Path(path).is_relative_to(folder) for path in of_python)


def test_python_runs_with_the_chosen_series_of_openssl(folder: Path) -> None:
    version = run(folder / "bin/python3", "-c", "import ssl; print(ssl.OPENSSL_VERSION)")
    assert version.startswith(f"OpenSSL {runtime.OPENSSL_SERIES}.")


@pytest.mark.parametrize("machine", runtime.PLATFORMS)
def test_each_lock_file_has_that_series(machine: str) -> None:
    assert f"\nopenssl={runtime.OPENSSL_SERIES}." in runtime.lock_file(machine).read_text()


def test_checksums_and_permissions(folder: Path) -> None:
    tarball = release_tarball()
    run("env", "-C", tarball.parent, "sha256sum", "--check", f"{tarball}.sha256")
    checked = run("env", "-C", folder, "sha256sum", "--check", "SHA256SUMS").count(": OK")
    assert checked == sum(path.is_file() for path in folder.rglob("*")) - 1
    assert not run("find", folder, "-xtype", "l", "-o", "!", "-type", "l", "-perm", "/go+w")


def test_the_components_are_the_locked_ones_and_have_licences(folder: Path) -> None:
    listed = json.loads((folder / components.LIST).read_text())["components"]
    locked = tomllib.loads((ROOT / "uv.lock").read_text())["package"]
    from_pypi = {package["purl"] for package in listed if "pkg:pypi" in package.get("purl", "")}
    assert len(from_pypi) == len([*folder.rglob("*.dist-info")]) - 1
    assert from_pypi <= {"pkg:pypi/{name}@{version}".format_map(package) for package in locked}
    from_conda = {package["name"] for package in listed if "pkg:conda" in package.get("purl", "")}
    assert from_conda == set(runtime.PACKAGES)
    parts = [part for package in listed for part in (package, *package["components"])]
    with_version = {part["name"] for part in parts if "version" in part}
    assert with_version > {"python", "openssl", "libzmq", "liblmdb0", "libnghttp2-14", "preact"}

    packages = {package["name"]: package for package in listed}
    assert not list(components.gaps(folder, packages))
    found = "".join(components.gaps(folder, packages | {"new": {}, "pyzmq": {"components": []}}))
    assert "new has no licence" in found and "libsodium" in found


def test_libuuid_has_its_own_licence(folder: Path) -> None:
    """conda-forge's package has only the GPL, which is for other parts of util-linux."""
    assert any("Theodore Ts'o" in file.read_text() for file in folder.glob("licenses/libuuid/*"))


def test_the_rust_crates_have_their_licences(folder: Path) -> None:
    """These belong to bcrypt, cryptography, obstore, pyrage and jsonschema-rs."""
    for crate in ("blowfish", "asn1", "object_store", "age", "fancy-regex"):
        assert any(folder.glob(f"licenses/crates/{crate}-[0-9]*/*")), crate
