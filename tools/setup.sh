#!/bin/sh
# Installs everything a fresh Debian or Ubuntu machine needs to build, run and test kvnode. Does
# nothing if the checksum of the build inputs matches `.venv/setup-stamp`.
#
# That check avoids starting Python, which would take longer than the check itself.
set -eu
cd "$(dirname "$0")/.."

say() { printf 'kvnode setup: %s\n' "$*" >&2; }
die() { say "$*"; exit 1; }

# Installs Debian packages, or tells the user which ones to install.
need() {
  command -v apt-get >/dev/null \
    || die "missing: $* (names of Debian packages); install them, then run this again"
  as=
  if [ "$(id -u)" != 0 ]; then
    sudo -n true 2>/dev/null && as="sudo -n" \
      || die "no permission to install $*: run 'sudo apt-get install $*', then try again"
  fi
  say "installing $*"
  $as apt-get -qq update >/dev/null || say "apt-get update failed; using the existing package lists"
  DEBIAN_FRONTEND=noninteractive $as apt-get -qq -y install --no-install-recommends "$@" >/dev/null \
    || die "apt-get could not install $*"
}

python=${PYTHON:-python3}
if ! command -v "$python" >/dev/null; then
  [ "$python" = python3 ] || die "$python is missing: set PYTHON to Python 3.11 or newer"
  need python3 python3-venv python3-dev
fi
stamp=.venv/setup-stamp
wanted() {
  { printf '%s\n' "$PWD" "$(uname -sm)"
    cat pyproject.toml setup.py tools/setup.sh tools/gen_proto.py
    find kvnode tests/ext \( -name '*.pyx' -o -name '*.pxd' -o -name '*.h' -o -name '*.proto' \) -print0 \
      | LC_ALL=C sort -z | xargs -0 cat; } | cksum
}
done_already() { [ -f "$stamp" ] && [ "$(cat "$stamp")" = "$(wanted)" ]; }
done_already && exit 0

[ "$(uname -s)" = Linux ] || die "kvnode runs on Linux, this is $(uname -s)"
case "$(uname -m)" in
  x86_64|aarch64|arm64) ;;
  *) die "kvnode runs on x86-64 and arm64, this is $(uname -m)" ;;
esac
"$python" -c 'import sys; sys.exit(sys.version_info < (3, 11))' \
  || die "Python 3.11 or newer is needed, $python is $("$python" -V 2>&1): set PYTHON to another"

# Serialize concurrent runs, such as `make run` and `make test` in two terminals.
mkdir -p .venv
exec 9> .venv/setup-lock
flock 9
done_already && exit 0

# Check for compilers, Python's headers, and system libraries that are not on PyPI.
missing=
command -v cc >/dev/null || missing="$missing gcc libc6-dev"
command -v c++ >/dev/null || missing="$missing g++"
echo '#include <lmdb.h>' | cc -E - >/dev/null 2>&1 || missing="$missing liblmdb-dev"
echo '#include <nghttp2/nghttp2.h>' | cc -E - >/dev/null 2>&1 || missing="$missing libnghttp2-dev"
"$python" -c 'import ensurepip, venv' 2>/dev/null || missing="$missing python3-venv"
"$python" -c 'import os, sys, sysconfig
sys.exit(not os.path.exists(os.path.join(sysconfig.get_path("include"), "Python.h")))' \
  || missing="$missing python3-dev"
# shellcheck disable=SC2086
[ -z "$missing" ] || need $missing

if [ ! -x .venv/bin/python ]; then
  say "creating .venv"
  "$python" -m venv .venv
fi
pip() { .venv/bin/python -m pip -q --disable-pip-version-check "$@"; }
deps=$(cksum < pyproject.toml)
if [ "$(cat .venv/deps-stamp 2>/dev/null)" != "$deps" ]; then
  say "installing Python packages"
  pip install -U 'pip>=25.1'
  pip install --group build --group test --group wheel
  .venv/bin/python - <<'PYTHON' | xargs .venv/bin/python -m pip -q --disable-pip-version-check install
import tomllib
project = tomllib.load(open("pyproject.toml", "rb"))["project"]
for needed in [project["dependencies"], *project["optional-dependencies"].values()]:
    for line in needed:
        print(f"'{line}'")
PYTHON
  printf '%s' "$deps" > .venv/deps-stamp
fi

say "building the extensions (this takes a few minutes the first time)"
now=$(wanted)
.venv/bin/python setup.py -q build_ext --inplace -j "$(nproc)" > build.log 2>&1 \
  || { tail -40 build.log >&2; die "the build failed, see build.log"; }
rm -f build.log
# Install in place: a .pth file points to this folder, and a small script provides the command.
printf '%s\n' "$PWD" > "$(.venv/bin/python -c 'import sysconfig; print(sysconfig.get_path("purelib"))')/kvnode.pth"
printf '#!%s/.venv/bin/python\nfrom kvnode.cli.main import main\n\nmain()\n' "$PWD" > .venv/bin/kvnode
chmod +x .venv/bin/kvnode
# Precompile, or node processes would recompile at every start if they cannot write bytecode.
.venv/bin/python -m compileall -q kvnode
printf '%s' "$now" > "$stamp"
say "done"
