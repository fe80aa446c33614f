"""Follows the guides for servers on emulated machines, with real ssh and systemd."""

import json
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from kvnode import __version__
from tests.deploy.guests import NUMBERS, SECONDS_MAX, Guests, new_guests
from tests.deploy.release import release_tarball
from tests.support.checkers.pages import shell_blocks
from tests.support.paths import ROOT
from tests.support.waiting import wait_until
from tools.release.runtime import SITE_PACKAGES

pytestmark = [pytest.mark.deploy, pytest.mark.timeout(5400)]


def guide(name: str) -> dict[str, list[str]]:
    return shell_blocks((ROOT / f"docs/guides/{name}.md").read_text(), depth=3)


_, INSTALL = guide("install")["Install it on a server"]
[ADD_UNIT] = guide("start-a-cluster")["Prepare the machines"]
CREATE, COPY, START, USERS, PUT = (
    blocks[0] for title, blocks in guide("start-a-cluster").items() if title[0].isdigit()
)
_, SWITCH = guide("upgrade")["With systemd"]

SHELL = f"""
export PATH="$PATH:{Path(sys.executable).parent}"
export ETCDCTL_COMMAND_TIMEOUT=120s ETCDCTL_DIAL_TIMEOUT=60s
"""
AS_ROOT = SHELL + USERS.partition("kvnode user")[0]
DROP_INS = "/etc/systemd/system/kvnode.service.d"
ALLOW_FOR_EMULATION = f"""
mkdir -p {DROP_INS}
printf '%s\\n' [Service] TimeoutStartSec={SECONDS_MAX} \
  'Environment=ETCD_HEARTBEAT_INTERVAL=500 ETCD_ELECTION_TIMEOUT=5000' >{DROP_INS}/slow.conf
"""
NEXT = "99.0.0"
MAKE_NEXT = f"""
cp --archive --link /opt/kvnode-{__version__} /opt/kvnode-{NEXT}
cd /opt/kvnode-{NEXT}/{SITE_PACKAGES}/kvnode
sed -i 's/^__version__ = .*/__version__ = "{NEXT}"/' __init__.py
rm __pycache__/__init__.*
sync
"""
"""Another version, which differs only in its number."""


@contextmanager
def servers(folder: Path, files: dict[str, Path], *numbers: int) -> Iterator[Guests]:
    """Yields running machines that have the tarball in /root. Prints their logs after a failure."""
    tarball = release_tarball()
    copied = {f"/root/{file.name}": file for file in tarball.parent.glob(f"{tarball.name}*")}
    with new_guests(folder, files | copied) as guests:
        guests.boot(*numbers)
        guests.run_on_each(ALLOW_FOR_EMULATION)
        try:
            yield guests
        except AssertionError:
            print(*guests.run_on_each("journalctl -u kvnode -n 40"))
            raise


def folders_in_use(guests: Guests, number: int) -> set[str]:
    maps = guests.run(number, "for pid in $(pgrep -u kvnode); do cat /proc/$pid/maps || :; done")
    return set(re.findall(r" /opt/([^/]+)/", maps))


def eventually(guests: Guests, command: str) -> str:
    """Repeats a command of the administrator until it succeeds, and prints something."""
    return wait_until(
        lambda: guests.administer(AS_ROOT + command),
        command,
        SECONDS_MAX,
        pause=5,
        retry_on=AssertionError,
    )


def check_each_member_has(guests: Guests, value: str) -> None:
    for number in NUMBERS:
        read = f"ETCDCTL_ENDPOINTS=https://10.0.0.{number}:2379 kvnode get /shop/greeting"
        assert eventually(guests, read) == f"/shop/greeting\n{value}\n"


def logged_levels(guests: Guests, flags: str) -> set[str]:
    lines = "".join(guests.run_on_each(f"journalctl -u kvnode -o cat {flags}")).splitlines()
    return {json.loads(line)["level"] for line in lines if '"level"' in line}


def test_a_secure_cluster_survives_an_upgrade_a_reboot_and_a_power_cut(tmp_path: Path) -> None:
    with servers(tmp_path, {}, *NUMBERS) as guests:
        guests.run_on_each(INSTALL + ADD_UNIT)
        login = "runuser --login kvnode -c 'kvnode version'"
        assert f"version: {__version__}" in guests.run(1, login)
        assert guests.administer(SHELL + CREATE + COPY + START + USERS + PUT).endswith("OK\n")

        guests.run_on_each(MAKE_NEXT)
        for number in NUMBERS:
            guests.run(number, f"V={NEXT}; {SWITCH}")
            assert folders_in_use(guests, number) == {f"kvnode-{NEXT}"}
            eventually(guests, "kvnode put /shop/greeting upgraded")
        eventually(guests, f"kvnode upgrade status | grep -c {NEXT} | grep -x 3")

        guests.reboot(2)
        check_each_member_has(guests, "upgraded")
        warnings = logged_levels(guests, "-p warning")
        assert "warn" in warnings and logged_levels(guests, "") - warnings == {"info"}

        eventually(guests, "kvnode put /shop/greeting last")
        guests.cut_power()
        guests.boot(*NUMBERS)
        check_each_member_has(guests, "last")
