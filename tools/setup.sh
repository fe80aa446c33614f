#!/bin/sh
# Installs kvnode into .venv with `pip install -e .`, and the packages that uv.lock pins.
#
#     tools/setup.sh dev    everything, for `make setup`
#     tools/setup.sh run    without the test tools and test extensions, for `make run`
#
# On Debian and Ubuntu it also installs a missing compiler or library. A stamp in .venv records the
# checksum of each step's inputs, so that a run with nothing to do does not even start Python.
set -eu
cd "$(dirname "$0")/.."

level=${1:-dev}
case $level in
  dev) includes="run dev" group=dev test_extensions=1 ;;
  run) includes=run group=build test_extensions=0 ;;
  *) echo "usage: tools/setup.sh dev|run" >&2; exit 2 ;;
esac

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
  $as env DEBIAN_FRONTEND=noninteractive apt-get -qq -y install --no-install-recommends "$@" \
    >/dev/null || die "apt-get could not install $*"
}

packages_sum() { { pwd; uname -sm; cat pyproject.toml uv.lock tools/setup.sh; } | cksum; }
sources_sum() {
  { packages_sum
    cat setup.py tools/gen_proto.py
    find kvnode tests/ext \( -name '*.pyx' -o -name '*.pxd' -o -name '*.h' -o -name '*.proto' \) \
      -print0 | LC_ALL=C sort -z | xargs -0 cat; } | cksum
}
# Both take the name of a stamp and a checksum.
is_done() { grep -qsx "$level $2" ".venv/$1-stamp"; }
set_done() { for one in $includes; do echo "$one $2"; done > ".venv/$1-stamp"; }

is_done setup "$(sources_sum)" && exit 0

[ "$(uname -s)" = Linux ] || die "kvnode runs on Linux, this is $(uname -s)"
case "$(uname -m)" in
  x86_64|aarch64|arm64) ;;
  *) die "kvnode runs on x86-64 and arm64, this is $(uname -m)" ;;
esac

# Serialize concurrent runs, such as `make run` and `make test` in two terminals.
mkdir -p .venv
exec 9> .venv/setup-lock
flock 9
sources=$(sources_sum) packages=$(packages_sum)
is_done setup "$sources" && exit 0
rm -f .venv/setup-stamp

python=.venv/bin/python
[ -x $python ] || python=${PYTHON:-python3}
if ! command -v "$python" >/dev/null; then
  [ "$python" = python3 ] || die "$python is missing: set PYTHON to Python 3.11 or newer"
  need python3 python3-venv python3-dev
fi
"$python" -c 'import sys; sys.exit(sys.version_info < (3, 11))' \
  || die "Python 3.11 or newer is needed, $python is $("$python" -V 2>&1): set PYTHON to another"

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

pip() { .venv/bin/python -m pip -q --disable-pip-version-check "$@"; }

# uv only reads the lock file. pip installs, because it knows this machine's mirror and proxy.
if ! is_done packages "$packages"; then
  rm -f .venv/packages-stamp
  [ -x .venv/bin/python ] || { say "creating .venv"; "$python" -m venv .venv; }
  [ -x .venv/bin/pip3 ] || .venv/bin/python -m ensurepip >/dev/null
  [ -x .venv/bin/uv ] || pip install uv
  .venv/bin/uv -q lock --check --offline 2>/dev/null \
    || say "warning: uv.lock does not match pyproject.toml; '.venv/bin/uv lock' updates it"
  .venv/bin/uv -q export --frozen --all-extras --no-default-groups --group $group \
    --no-emit-project > .venv/requirements.txt
  say "installing $(grep -c '^[a-z]' .venv/requirements.txt) Python packages"
  pip install --no-deps -r .venv/requirements.txt
fi

# pip would hide the progress, so the extensions are built first. pip then finds them up to date.
say "building the extensions (this takes a few minutes the first time)"
export KVNODE_TEST_EXT=$test_extensions
{ .venv/bin/python -u setup.py -q build_ext --inplace 2>&1 && echo "build succeeded"; } \
  | tee build.log | grep --line-buffered '^\[' >&2 || true
grep -qx "build succeeded" build.log \
  || { grep -v '^\[\|^Compiling ' build.log | tail -40 >&2; die "the build failed, see build.log"; }
rm build.log

if ! is_done packages "$packages"; then
  say "installing kvnode"
  pip install --no-deps --no-build-isolation -e .
  set_done packages "$packages"
fi
# Precompile, or node processes would recompile at every start if they cannot write bytecode.
.venv/bin/python -m compileall -q kvnode
set_done setup "$sources"
say "done"
