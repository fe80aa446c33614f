"""The `recover` command: makes a cluster writable again after a permanent loss of quorum."""

from typing import TYPE_CHECKING

from kvnode.base.errors import KvnodeError
from kvnode.base.limits import REVISION_BUMP
from kvnode.cli.confirmation import YES, confirm
from kvnode.cli.fault import EXIT_ARGS, Fault
from kvnode.cli.flags import Args, Flag, command, switch
from kvnode.cli.output.stdio import report, write_line

if TYPE_CHECKING:
    from kvnode.server.offline.quorum_recovery import Survivor


@command(
    "DATA-DIR...",
    YES,
    switch("force", "Recover even if the given members form a quorum, or are fenced off as stale"),
    Flag(
        "founding-configmap",
        "Record the removed members in this Kubernetes ConfigMap, so that they don't serve",
        metavar="NAME",
    ),
)
def recover(args: Args) -> None:
    """Makes a cluster writable again after a permanent loss of quorum.

    # Stop the last member, then make it a cluster of one
    kvnode recover /var/lib/kvnode

    # With two survivors out of five, let it choose the newer one
    kvnode recover n1.kvnode n2.kvnode

    Give the data directories of all surviving members; copy them from other machines if needed.
    It refuses if one of them can't be read.
    The member with the most recent Raft log becomes the only member. The others are fenced off,
    so they refuse to start. Then start that member as before, and add new ones with
    `kvnode member add`.

    Writes that only the lost members had are gone. So is the history: the revision is raised and
    compacted, so that watchers notice. The command says what will be lost, and asks first.
    """
    from kvnode.server.bootstrap import bootstrap_record
    from kvnode.server.offline import quorum_recovery

    if not args.positional:
        raise Fault("a data directory is needed", EXIT_ARGS, "give those of all surviving members")
    survivors = _read_survivors(args.positional)
    best, *others = survivors
    voters = best.voters or (best.member,)
    stale_copies = [survivor for survivor in survivors if survivor.is_stale_copy(survivors)]
    present = {survivor.member for survivor in survivors if survivor.member in voters}
    present -= {copy.member for copy in stale_copies}
    is_quorum = len(present) > len(voters) // 2
    if is_quorum and not args.force:
        raise Fault(
            f"{len(present)} of {len(voters)} voters are here, a quorum: nothing is lost",
            EXIT_ARGS,
            "start them as they are. If their addresses have changed, or their data "
            "differ, use --force (see docs/guides/troubleshooting.md)",
        )
    if best.fenced and not args.force:
        raise Fault(
            f"{best.path} has the most recent Raft log, but it is fenced off: {best.fenced}",
            hint="to use it all the same, add --force",
        )
    _print_survivors(survivors, stale_copies)
    _print_absent([member for member in voters if member not in present], len(voters))
    _print_consequences(best, is_quorum)
    if not args.yes:
        confirm()
    if args.founding_configmap:
        for member in set(voters) - {best.member}:
            bootstrap_record.remove_member(args.founding_configmap, member)
    index = quorum_recovery.recover(best, others)
    write_line(
        f"Recovered: entry {index} makes member {best.member:x} the only one. Start it on "
        f"{best.path} with its usual flags. If its address has changed, run `kvnode member "
        f"update {best.member:x} --peer-urls URL`. Then add members with `kvnode member add`"
    )


def _read_survivors(paths: list[str]) -> list[Survivor]:
    """Reads the directories. The one with the most recent log is first. Errors: Fault."""
    from kvnode.server.bootstrap.corruption import with_fitting_remedy
    from kvnode.server.offline.quorum_recovery import read_survivor
    from kvnode.server.process import NodeLayout

    usable = []
    for path in paths:
        try:
            usable.append(read_survivor(path))
        except KvnodeError as error:
            report(with_fitting_remedy(NodeLayout(path), f"{path}: not usable: {error}"))
    if not usable:
        raise Fault("no directory can be used", hint="give the data directory of a stopped member")
    if len(usable) < len(paths):
        raise Fault(
            "a directory that can't be used may have newer writes than the others",
            hint="remove the cause, or leave that directory out to recover without it",
        )
    members = {survivor.member for survivor in usable}
    clusters = {survivor.cluster for survivor in usable}
    if len(members) < len(usable) or len(clusters) > 1:
        ids = ", ".join(
            f"{survivor.path} is member {survivor.member:x} of cluster {survivor.cluster:x}"
            for survivor in usable
        )
        raise Fault(f"these are not different members of one cluster: {ids}", EXIT_ARGS)
    # Raft would elect the member whose log ends with the highest term, then the highest index.
    usable.sort(
        key=lambda survivor: (survivor.last_term, survivor.last_index, not survivor.fenced),
        reverse=True,
    )
    return usable


def _print_survivors(survivors: list[Survivor], stale_copies: list[Survivor]) -> None:
    for survivor in survivors:
        fate = "continues" if survivor is survivors[0] else "fenced off"
        write_line(
            f"{survivor.path}: member {survivor.member:x} ({survivor.name}), "
            f"log ends at entry {survivor.last_index} of term {survivor.last_term}, "
            f"known committed {survivor.commit}: {fate}"
        )
    for copy in stale_copies:
        verb = "was fenced off as" if copy.fenced else "is"
        write_line(
            f"{copy.path} {verb} an older copy: it may lack writes that member "
            f"{copy.member:x} has acknowledged, so that member counts as absent."
        )


def _print_absent(members: list[int], voter_count: int) -> None:
    ids = ", ".join(f"{member:x}" for member in members) or "none"
    write_line(f"\nAbsent: {len(members)} of {voter_count} voters ({ids}).")


def _print_consequences(best: Survivor, is_quorum: bool) -> None:
    write_line(
        "Lost: no acknowledged write, because these members are a quorum."
        if is_quorum
        else f"Lost: any writes that they acknowledged after entry {best.last_index}."
    )
    write_line(f"Lost: the history. The revision is raised by {REVISION_BUMP:,} and compacted.")
    if best.last_index > best.commit:
        write_line(
            f"Kept: entries {best.commit + 1} to {best.last_index}, which are not known to be "
            "committed. Some of them may never have been acknowledged."
        )
    write_line(
        f"Member {best.member:x} will be the only member. Never start the others with their old "
        "directories again. If you do, they exit as soon as they reach this member."
    )
