"""Ways to keep a running member from doing its work, until `heal` is called."""

from typing import TYPE_CHECKING

from tests.sim.world import MS

if TYPE_CHECKING:
    from tests.sim.member import Member

LAG_US = 700 * MS


def freeze(member: Member) -> None:
    member.frozen = True


def freeze_applier(member: Member) -> None:
    member.applier.frozen = True


def fill_disk(member: Member) -> None:
    member.log_disk_full = True


def slow_disk(member: Member) -> None:
    member.sync_us = LAG_US


def delay(member: Member, one_way_us: int = LAG_US) -> None:
    late = member.sim.network.late
    for other in member.sim.members:
        late[member.id, other] = late[other, member.id] = one_way_us


def heal(member: Member) -> None:
    member.log_disk_full = False
    member.sync_us = 0
    member.sim.network.late.clear()
    member.thaw()
    member.applier.thaw()
