#!/bin/sh
# Builds nghttp2 into the given folder, for the wheels that cibuildwheel makes. Its image has only
# version 1.33, whose upstream source lacks the limits that stop floods of HTTP/2 frames.
set -eu
prefix=$1
tag=v1.70.0
commit=85e300c79fb6dbcfa9c1013215c8710c1c2cd3d2

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
git -c advice.detachedHead=false clone --quiet --depth 1 --branch "$tag" \
  https://github.com/nghttp2/nghttp2 "$work/source"
if [ "$(git -C "$work/source" rev-parse HEAD)" != "$commit" ]; then
  echo "nghttp2's tag $tag is not the commit $commit" >&2
  exit 1
fi
cmake -S "$work/source" -B "$work/build" -DCMAKE_BUILD_TYPE=Release -DENABLE_LIB_ONLY=ON \
  -DENABLE_DOC=OFF -DCMAKE_INSTALL_PREFIX="$prefix" -DCMAKE_INSTALL_LIBDIR=lib
cmake --build "$work/build" --target install
