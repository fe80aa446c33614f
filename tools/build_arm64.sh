#!/usr/bin/env bash
# Cross-compiles the working tree for arm64, for `make test-arm64`. It runs on Debian for x86-64,
# after `make setup`, and needs micromamba.
#
# The result is build/arm64/source. Its .venv/bin/python runs under qemu-user, so nothing is
# registered with the kernel. A second run compiles only what has changed.
#
# CFLAGS=-O0 builds faster. QEMU_CPU names the processor: cortex-a72, the default, is a
# Raspberry Pi 4, and neoverse-n1 is a Graviton 2.
set -euo pipefail
cd "$(dirname "$0")/.."

project=$PWD
python=$project/.venv/bin/python
version=$("$python" -c 'import sys; print("%d.%d" % sys.version_info[:2])')
target=aarch64-linux-gnu
work=$project/build/arm64
system=$work/system     # Debian's files for arm64
runtime=$work/python    # conda-forge's Python for arm64
source=$work/source
venv=$source/.venv
packages=$venv/lib/python$version/site-packages

die() { echo "kvnode for arm64: $*" >&2; exit 1; }

install_compiler() {
  if command -v $target-g++ >/dev/null && command -v rsync >/dev/null; then return; fi
  [ "$(id -u)" = 0 ] || die "run this, then try again: sudo apt-get install g++-$target rsync"
  apt-get -qq update
  apt-get -qq -y install --no-install-recommends g++-$target rsync >/dev/null
}

# Runs apt-get with its state in the folder $1, so that the machine's own packages stay as they are.
private_apt() {
  local state=$work/$1
  mkdir -p "$state"/{lists,archives}/partial
  : > "$state/status"
  apt-get -qq -y -o APT::Sandbox::User=root -o "Dir::State=$state" \
    -o "Dir::State::status=$state/status" -o "Dir::Cache=$state" "${@:2}"
}

unpack_system() {
  local apt=(private_apt apt-arm64 -o APT::Architecture=arm64 -o APT::Architectures=arm64)
  "${apt[@]}" update
  "${apt[@]}" install --download-only --no-install-recommends liblmdb-dev libnghttp2-dev libstdc++6
  for package in apt-arm64/archives/*.deb; do dpkg --extract "$package" unpacking; done
  rm -r unpacking/etc     # qemu would prefer it to the machine's /etc
  mv unpacking "$system"
}

# Python runs on the build machine only under qemu, so micromamba must not call it.
install_python() {
  micromamba create --quiet --yes --override-channels --channel conda-forge --no-pyc \
    --platform linux-aarch64 --prefix "$runtime" "python=$version"
}

# Takes qemu from Debian 13. That of Debian 12 can't map far beyond a file's end, as LMDB does.
unpack_qemu() {
  local apt=(private_apt apt-qemu -o "Dir::Etc::SourceList=$work/qemu.list" -o Dir::Etc::SourceParts=-)
  local mirror
  # shellcheck disable=SC2016
  mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
  [ -n "$mirror" ] || die "this needs Debian, and its package lists: run apt-get update"
  echo "deb $mirror trixie main" > qemu.list
  "${apt[@]}" update
  "${apt[@]}" download qemu-user
  dpkg --fsys-tarfile qemu-user_*.deb | tar --extract --strip-components 3 ./usr/bin/qemu-aarch64
}

copy_source() {
  mkdir -p "$source/build" "$project/build/cython"
  rsync -a --update "$project/build/cython" "$source/build"     # the C code suits every processor
  rsync -a --delete --exclude={'/.*',/build,/dist,'*.kvnode','*.so',__pycache__,node_modules} \
    "$project/" "$source"
}

# Makes setuptools, which runs natively, call the cross-compiler.
use_cross_compiler() {
  local headers="-I'$runtime/include/python$version' -idirafter '$system/usr/include'"
  mkdir -p libraries
  ln -sf "$system/usr/lib/$target"/lib{lmdb,nghttp2}.so libraries
  export CC="$target-gcc $headers" LDSHARED="$target-gcc -shared -L'$work/libraries'"
  export CXX="$target-g++ $headers" LDCXXSHARED="$target-g++ -shared -L'$work/libraries'"
  export SETUPTOOLS_EXT_SUFFIX=.cpython-${version/./}-$target.so
}

create_venv() {
  mkdir -p "$venv/bin" "$packages"
  echo "home = $runtime/bin" > "$venv/pyvenv.cfg"
  cat > "$venv/bin/python" <<END
#!/bin/sh
exec "$work/qemu-aarch64" -cpu "\${QEMU_CPU:-cortex-a72}" -L "$system" \\
  -0 "$venv/bin/python" "$runtime/bin/python$version" "\$@"
END
  chmod +x "$venv/bin/python"
  cp -r "$project/.venv/lib/python$version/site-packages"/kvnode-*.dist-info "$packages"
  echo "$source" > "$packages/kvnode.pth"
}

# hdrhistogram has no wheel for arm64. This fails if another package has none, and the installation
# guide must then name it too.
install_packages() {
  sed -n '/^[a-z]/s/ *\\$//p' "$project/.venv/requirements.txt" > pinned.txt     # without hashes
  grep -v ^hdrhistogram pinned.txt > wheels.txt
  "$project/.venv/bin/uv" -q --system-certs pip install --python "$python" --target "$packages" \
    --python-platform aarch64-manylinux_2_36 --no-deps --only-binary :all: -r wheels.txt
  [ -d "$packages/hdrh" ] || "$python" -m pip -q install --target "$packages" --no-cache-dir \
    --no-deps --no-binary hdrhistogram "$(grep ^hdrhistogram pinned.txt)"
}

[ "$(uname -m)" = x86_64 ] || die "this emulates arm64 on x86-64. On arm64, run \`make test-full\`."
mkdir -p "$work"
cd "$work"
install_compiler
[ -d "$system" ] || unpack_system
[ -x "$runtime/bin/python$version" ] || install_python
[ -x qemu-aarch64 ] || unpack_qemu
copy_source
use_cross_compiler
create_venv
install_packages

cd "$source"
"$python" tools/build.py
# Compiling bytecode is slow under emulation.
"$python" -m compileall -q -x /test/ kvnode "$runtime/lib/python$version" >/dev/null || true
