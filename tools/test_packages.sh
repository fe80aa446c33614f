#!/bin/sh
# Installs the Debian packages that some tests need, for network faults, clock jumps,
# disk failures, reports, archives, backups and third-party client stubs. Without permission to
# install, it lists the missing packages, and the tests that need them are skipped.
set -eu
# Ubuntu's package of Chromium only installs a snap, which needs snapd and has a /tmp of its own.
browser=chromium:chromium
! grep -qsx ID=ubuntu /etc/os-release || browser=
missing=
for pair in ip:iproute2 iptables:iptables strace:strace faketime:faketime protoc:protobuf-compiler \
    mkfs.ext4:e2fsprogs $browser nginx:nginx age:age zstd:zstd curl:curl git:git \
    jq:jq lz4:lz4 unzip:unzip sqlite3:sqlite3 \
    node:nodejs rsync:rsync openssl:openssl ssh-keygen:openssh-client /usr/sbin/locale-gen:locales \
    /usr/include/google/protobuf/descriptor.proto:libprotobuf-dev; do
  command -v "${pair%%:*}" >/dev/null || [ -e "${pair%%:*}" ] || missing="$missing ${pair#*:}"
done
[ -n "$missing" ] || exit 0
if [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null; then
  apt-get -qq update >/dev/null || true
  # shellcheck disable=SC2086
  DEBIAN_FRONTEND=noninteractive apt-get -qq -y install --no-install-recommends $missing >/dev/null \
    && exit 0
fi
echo "some tests will be skipped, missing:$missing" >&2
