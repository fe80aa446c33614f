"""`make release`: builds kvnode-VERSION-linux-PROCESSOR.tar.gz in the given folder.

docs/reference/deployment.md says what the tarball holds. The extensions are compiled with the
tarball's Python and the default flags, into a cache that no other build uses.
"""

from __future__ import annotations

import hashlib
import os
import platform
import re
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

from elftools.elf.elffile import ELFFile

from tools.release import components, manual, runtime
from tools.release.runtime import GLIBC_MINOR, PYTHON_VERSION, SITE_PACKAGES, STANDARD_LIBRARY

ROOT = Path(__file__).resolve().parents[2]
VERSION = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
CACHE = ROOT / "build/release/extensions"
WORK = ROOT / "build/release/work"
BUILD_PYTHON = WORK / "python/bin/python3"
TOOLS = Path(sys.executable).parent
UV = TOOLS / "uv", "--quiet", "--system-certs"

NEEDED_PROGRAMS = {
    "cargo": "a current cargo, to get the licence texts of Rust crates. See https://rustup.rs",
    "dpkg-query": "Debian or Ubuntu, whose packages say which C libraries it bundles",
    "micromamba": "micromamba on the PATH, to get Python from conda-forge. See "
    "https://mamba.readthedocs.io/en/latest/installation/micromamba-installation.html",
}
BUILD_SETTING = re.compile(r"KVNODE_.*|(C|CXX|CPP|LD)FLAGS|PYTHON.*")
# OpenSSL runs code that PREFIX/ssl/openssl.cnf names, so no user may be able to create that file.
# The system's own file may have settings that only the system's OpenSSL accepts.
BUILT_IN_PREFIX = Path("/nonexistent")
UNUSED = {
    ".": "compiler_compat conda-meta etc include man share ssl *-linux-gnu",
    "lib": "*.a cmake pkgconfig python3.1",
    STANDARD_LIBRARY: "config-* curses ensurepip idlelib test tkinter turtledemo",
    f"{STANDARD_LIBRARY}/lib-dynload": "_curses* _test* _tkinter.* readline.*",
    SITE_PACKAGES: ".lock bin share kvnode-*/direct_url.json kvnode-*/uv_cache.json "
    "numpy/**/tests plotly/labextension plotly/package_data/widgetbundle.js",
}
"""Patterns of what is removed, by folder."""
SYSTEM_LIBRARY = re.compile(r"(ld-linux.*|lib(c|dl|gcc_s|m|pthread|rt|stdc\+\+|util))\.so\.\d")
"""All that a server has to provide."""


def say(text: str) -> None:
    print(f"kvnode release: {text}", file=sys.stderr)


def run(*words: str | Path) -> None:
    """Runs a command without the user's build settings. Shows its output only if it fails."""
    variables = {name: os.environ[name] for name in os.environ if not BUILD_SETTING.fullmatch(name)}
    variables |= {"KVNODE_EXT_CACHE": str(CACHE), "PATH": f"{TOOLS}:{os.environ['PATH']}"}
    done = subprocess.run(words, cwd=ROOT, env=variables, capture_output=True, text=True)
    if done.returncode != 0:
        sys.exit(f"{done.stdout}{done.stderr}This failed: {' '.join(map(str, words))}")


def remove(*paths: Path) -> None:
    run("rm", "-rf", *paths)


def install(folder: Path, *what: str | Path, glibc_minor: int = GLIBC_MINOR) -> None:
    """Installs packages for the Python in `folder`."""
    run(
        *UV, "pip", "install", "--no-deps", "--link-mode=copy", f"--python={BUILD_PYTHON}",
        f"--python-platform={platform.machine()}-manylinux_2_{glibc_minor}",
        f"--target={folder / SITE_PACKAGES}", *what,
    )  # fmt: skip


def install_locked(folder: Path, *selection: str) -> None:
    """Installs a selection of uv.lock, and checks the hashes."""
    pins = WORK / "requirements.txt"
    flags = f"--python={sys.executable}", "--locked", "--no-emit-project"
    run(*UV, "export", *flags, *selection, "-o", pins)
    install(folder, "--require-hashes", "-r", pins)


def build_wheel() -> Path:
    """Returns kvnode's wheel for the tarball's Python, with LMDB and nghttp2 inside."""
    prefix = BUILD_PYTHON.parents[1]
    runtime.install(prefix, prefix)
    install_locked(prefix, "--only-group=build", "--only-group=wheel")
    run(BUILD_PYTHON, "-s", "-m", "build", "--no-isolation", "--wheel", "-o", WORK / "plain")
    run("auditwheel", "repair", "-w", WORK, *WORK.glob("plain/*.whl"))
    [wheel] = WORK.glob("*.whl")
    return wheel


def add_launcher(folder: Path) -> None:
    """Leaves only the launcher and Python in bin/."""
    python = folder / "bin/python3"
    python.with_name(f"python{PYTHON_VERSION}").replace(python)
    remove(*(path for path in python.parent.iterdir() if path != python))
    # With this file, Python imports from nowhere else.
    search_path = STANDARD_LIBRARY, f"{STANDARD_LIBRARY}/lib-dynload", SITE_PACKAGES
    python.with_suffix("._pth").write_text("".join(f"../{path}\n" for path in search_path))
    # Linked dynamically, it would need this machine's version of glibc.
    run("cc", "-Os", "-static", "-s", components.LAUNCHER, "-o", folder / "bin/kvnode")


def _dynamic_tags(binary: Path, *kinds: str) -> Iterator[str]:
    with binary.open("rb") as file:
        for tag in ELFFile(file).get_section_by_name(".dynamic").iter_tags():
            yield from (getattr(tag, kind) for kind in kinds if hasattr(tag, kind))


def confine_libraries(folder: Path) -> None:
    """Makes the binaries search no folder of a build machine. Exits if one lacks a library."""
    binaries = [folder / "bin/python3", *folder.rglob("*.so"), *folder.rglob("*.so.*")]
    bundled = {binary.name for binary in binaries}
    for binary in binaries:
        for name in _dynamic_tags(binary, "needed"):
            if name not in bundled and not SYSTEM_LIBRARY.fullmatch(name):
                sys.exit(f"{binary} needs {name}, which is not in the tarball")
        searched = ":".join(_dynamic_tags(binary, "rpath", "runpath"))
        kept = ":".join(path for path in searched.split(":") if path.startswith("$ORIGIN"))
        if kept != searched:
            change = ["--force-rpath", "--set-rpath", kept] if kept else ["--remove-rpath"]
            run("patchelf", *change, binary)


def compile_bytecode(folder: Path) -> None:
    """A read-only installation can't do that later. The bytecode ignores the times of files."""
    remove(*folder.rglob("__pycache__"))
    flags = "-q", "-j0", "--invalidation-mode=unchecked-hash", "-s", folder
    run(BUILD_PYTHON, "-m", "compileall", *flags, folder / STANDARD_LIBRARY)


def checksums(folder: Path, files: list[Path]) -> str:
    """Returns the lines that `sha256sum --check` reads in `folder`."""
    return "".join(
        f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.relative_to(folder)}\n"
        for file in files
    )


def pack(folder: Path, dist: Path) -> Path:
    """Writes the tarball, its checksum and its list of components. Returns the tarball."""
    files = sorted(path for path in folder.rglob("*") if path.is_file())
    (folder / "SHA256SUMS").write_text(checksums(folder, files))
    stem = f"{folder.name}-linux-{platform.machine()}"
    tarball = dist / f"{stem}.tar.gz"
    dist.mkdir(parents=True, exist_ok=True)
    flags = "--owner=0", "--group=0", "--mode=u+w,a+rX,go-w,a-s", "--sort=name"
    run("tar", *flags, "-czf", tarball, "-C", folder.parent, folder.name)
    (dist / f"{tarball.name}.sha256").write_text(checksums(dist, [tarball]))
    shutil.copy(folder / components.LIST, dist / f"{stem}.cdx.json")
    return tarball


def main() -> None:
    run("sh", "tools/release/check_lmdb.sh")
    for name, advice in NEEDED_PROGRAMS.items():
        if not shutil.which(name):
            sys.exit(f"`make release` needs {advice}")
    folder = WORK / f"kvnode-{VERSION}"
    remove(WORK)

    say("compiling, which takes a few minutes the first time")
    wheel = build_wheel()
    glibc_minor = max(GLIBC_MINOR, min(map(int, re.findall(r"manylinux_2_(\d+)", wheel.name))))

    say("installing Python and the locked packages")
    runtime.install(folder, BUILT_IN_PREFIX)
    # hdrhistogram declares pbr, and so setuptools, but needs them only for its build.
    left_out = "--no-emit-package=pbr", "--no-emit-package=setuptools"
    install_locked(folder, "--no-default-groups", "--all-extras", *left_out)
    install(folder, wheel, glibc_minor=glibc_minor)
    add_launcher(folder)
    components.describe(folder)
    for parent, patterns in UNUSED.items():
        remove(*(path for pattern in patterns.split() for path in (folder / parent).glob(pattern)))
    confine_libraries(folder)
    shutil.copy(ROOT / "deploy/kvnode.service", folder)
    manual.copy(ROOT, folder)

    say("packing")
    compile_bytecode(folder)
    tarball = pack(folder, Path(sys.argv[1]).resolve())
    say(f"{tarball} has {tarball.stat().st_size / 1e6:.0f} MB, and needs glibc 2.{glibc_minor}")


if __name__ == "__main__":
    main()
