"""`make test-fresh`: runs the README's two commands on a bare Debian, as a new user would.

The user gets the files of the working tree, without .git, and may not install packages. Root runs
only the command that `make run` asks for. The machine is awkward on purpose: see `System.run` and
`AWKWARD_SHELL`. This program needs root.
"""

import argparse
import filecmp
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.deploy.containers import bare_system, run
from tests.support.paths import ROOT
from tests.support.servers.programs import CACHE, install_from_conda, program

PYTHON = "python=3.15"
"""From conda-forge, because Debian's own is too old."""
CLONE = "/home/user/my projects/kvnode"
LISTING = "copied-files"
CERTIFICATES = "/etc/ssl/certs/ca-certificates.crt"
NO_IPV6 = "/proc/sys/net/ipv6/conf/lo/disable_ipv6"
PASSED_ON = ("CFLAGS", "TERM", "http_proxy", "https_proxy", "no_proxy")

AWKWARD_SHELL = """
    umask 077
    export http_proxy=http://127.0.0.1:9 https_proxy=http://127.0.0.1:9 no_proxy=
    export TZ=XYZ-5:45 FORCE_COLOR=1 COLUMNS=60 ETCD_NAME=mine ETCDCTL_USER=nobody:secret
"""
USE_A_NODE = """
    rm -rf default.kvnode
    make run &
    timeout 60 sh -c 'until .venv/bin/kvnode put greeting hello 2>/dev/null; do sleep 1; done'
    kill $!
    wait
"""


@dataclass
class System:
    """A Debian in the folder `root`. It also sees `python_dir`, an installation of Python."""

    root: Path
    python_dir: Path

    def create(self) -> None:
        """Copies the bare system, and adds the user."""
        run("cp", "--archive", "--no-target-directory", bare_system(), self.root)
        (self.root / LISTING).touch()
        self.run(
            "apt-get -qq update\n"
            "apt-get -qq install --no-install-recommends make ca-certificates >/dev/null\n"
            "chmod a+x /root\n"  # `python_dir` may be in there
            "useradd --create-home user",
            user="root",
            online=True,
        )

    def copy_working_tree(self) -> None:
        """Updates the user's copy. Unchanged files keep their times, and are not rebuilt."""
        clone, listing = self.root / CLONE.lstrip("/"), self.root / LISTING
        names = run("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard")
        files = {name for name in names.split("\0") if (ROOT / name).is_file()}
        for name in set(listing.read_text().splitlines()) - files:
            (clone / name).unlink(missing_ok=True)
        listing.write_text("\n".join(files))
        for name in files:
            copy = clone / name
            if not copy.exists() or not filecmp.cmp(ROOT / name, copy, shallow=False):
                copy.parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(ROOT / name, copy)
        self.run("chown -R user: /home/user", user="root")

    def run(self, script: str, user: str = "user", online: bool = False) -> None:
        """Runs a shell script, and ends all that it started. Raises CalledProcessError.

        It gets a soft limit of 1,024 open files, and an empty tmpfs as /tmp. Unless it is
        `online`, its network is a loopback device without IPv6.
        """
        variables = {name: os.environ[name] for name in PASSED_ON if name in os.environ}
        variables |= {
            "LANG": "C.UTF-8",
            "SSL_CERT_FILE": CERTIFICATES,
            "PIP_CERT": CERTIFICATES,
            "DEBIAN_FRONTEND": "noninteractive",
        }
        sandbox = [
            program("bwrap"),
            "--unshare-pid",
            "--die-with-parent",
            "--cap-add",
            "ALL",
            "--bind",
            self.root,
            "/",
            "--proc",
            "/proc",
            "--ro-bind",
            "/sys",
            "/sys",
            "--dev",
            "/dev",
            "--chdir",
            "/" if user == "root" else CLONE,
        ]
        for folder in ("/tmp", "/dev/shm"):
            sandbox += ["--perms", "1777", "--tmpfs", folder]
        python = self.python_dir.resolve()  # its libraries know this path
        sandbox += ["--dir", python.parent, "--ro-bind", python, python]
        variables["PYTHON"] = f"{python}/bin/python3"
        prepare = "ulimit -Sn 1024"
        if not online:
            sandbox.append("--unshare-net")
            prepare += f"; [ ! -e {NO_IPV6} ] || echo 1 >{NO_IPV6}"
        subprocess.run(
            [
                *sandbox,
                "sh",
                "-ec",
                f'{prepare}; exec "$@"',
                "sh",
                "setpriv",
                f"--reuid={user}",
                f"--regid={user}",
                "--init-groups",
                "--reset-env",
                "--inh-caps=-all",
                "env",
                *(f"{name}={value}" for name, value in variables.items()),
                "bash",
                "-eo",
                "pipefail",
                "-c",
                script,
            ],
            check=True,
        )

    def install(self) -> None:
        """Lets `make run` build. If it asks for packages, one installation must be enough."""
        build = "make run ARGS=--help 2>&1 >/dev/null | tee ~/setup.log"
        try:
            self.run(build, online=True)
        except subprocess.CalledProcessError:
            advice = re.search(r"sudo .*", (self.root / "home/user/setup.log").read_text())
            if advice is None:
                raise
            command = advice[0].replace("sudo ", "")
            self.run(f"{command} --yes --no-install-recommends >/dev/null", "root", online=True)
            self.run(build, online=True)


def newest_python() -> Path:
    """Returns the cached folder of PYTHON."""
    folder = CACHE / PYTHON.replace("=", "-")
    if not (folder / "bin/python3").exists():
        install_from_conda(PYTHON, folder)
    return folder


def try_readme(system: System, pytest_arguments: str, full: bool) -> None:
    """Runs `make run` and `make test`. Only their set-up steps may use the network."""
    if not (system.root / "home/user").exists():
        system.create()
    system.copy_working_tree()
    system.install()
    system.run(USE_A_NODE)
    level, target = ("dev", "test-full") if full else ("smoke", "test")
    system.run(f"sh tools/setup.sh {level}", online=True)
    system.run(AWKWARD_SHELL + shlex.join(["make", target, f"ARGS={pytest_arguments}"]))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--python-dir",
        type=Path,
        help=f"a folder that contains bin/python3; the default is conda-forge's {PYTHON}",
    )
    parser.add_argument(
        "--keep", type=Path, help="keeps the system in this folder, or uses the one that is there"
    )
    parser.add_argument("--full", action="store_true", help="runs `make test-full` instead")
    parser.add_argument("arguments", nargs="*", help="for pytest")
    args = parser.parse_args()
    if os.geteuid() != 0:
        sys.exit("`make test-fresh` needs root to create the system.")
    if args.keep and any(args.keep.glob("*")) and not (args.keep / LISTING).exists():
        sys.exit(f"{args.keep} contains other files. Give KEEP a new folder.")
    CACHE.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=CACHE) as folder:
        system = System(Path(args.keep or folder).resolve(), args.python_dir or newest_python())
        try:
            try_readme(system, shlex.join(args.arguments), args.full)
        except subprocess.CalledProcessError as error:
            sys.exit(f"This failed on the fresh system: {error.cmd[-1]}")
        except pytest.skip.Exception as missing_program:
            sys.exit(str(missing_program))


if __name__ == "__main__":
    main()
