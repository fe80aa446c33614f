#!/bin/sh
# Fails unless the compiler finds a release of LMDB 0.9. The tarball, the wheels and the image
# contain that library. With another series, they couldn't read the databases of earlier releases.
set -eu

# Hardened hosts allow no programs in /tmp.
mkdir -p build
work=$(mktemp -d build/check_lmdb.XXXXXX)
trap 'rm -rf "$work"' EXIT
cat > "$work/version.c" <<END
#include <lmdb.h>
#include <stdio.h>
int main(void) { puts(mdb_version(NULL, NULL, NULL)); }
END
# shellcheck disable=SC2086
${CC:-cc} ${CPPFLAGS:-} ${CFLAGS:-} "$work/version.c" ${LDFLAGS:-} -llmdb -o "$work/version"
version=$("$work/version")

case $version in
  "LMDB 0.9."[1-6][0-9]:*) ;; # 0.9.70 and 0.9.90 are development branches
  *)
    echo "kvnode's tarball, wheels and image need LMDB 0.9, but the compiler finds ${version%%:*}," \
      "whose file format differs. Build them on a system that has 0.9, such as Debian 12." >&2
    exit 1 ;;
esac
