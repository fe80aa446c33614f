"""The commands of the data-driven scripts in `testdata/`; `test_scripts` runs them.

A script is a list of blocks. Each block has one or more commands, `----`, the expected output and
an empty line. KVNODE_REWRITE=1 regenerates the outputs; review the diff afterwards.

```
cluster 3 [option=value ...]   create members 1..3 with these RaftConfig options
joiner 4                       start a member with empty storage
campaign 1                     start an election
elect 1                        settle, campaign, and settle again
tick 1 [times]                 advance a member's clock
propose 1 text [text ...]      propose one entry per text
change 1 +2                    add a voter; ~ adds a learner, - removes, ^ promotes, = updates
read 1 name                    request a read index
transfer 1 2                   ask member 1 to transfer leadership to 2
request-transfer 2             make the follower 2 ask its leader for a transfer
ready 1                        take one Ready, send its messages and queue its write
persist 1 [count]              complete the oldest writes
apply 1                        apply the oldest committed span or snapshot
deliver [1->2] [type] [count]  deliver the oldest matching messages
drop [1->2] [type]             lose the matching messages
copy [1->2] [type]             duplicate the matching messages
inject 1->2 type [field=value] deliver this message, such as `append term=2 entries=1/1,2/2`
settle                         run until all members are idle
trace                          settle, and print every step
settle-one 1                   run one member until it is idle, without delivering messages
cut 1 2, reconnect             block messages between two members, or unblock all
crash 1 [count], restart 1     crash after `count` pending writes complete, or restart
compact 1 index                delete the entries up to an index
lose 1 index                   delete the entries after an index, as disk corruption would
image 1, old 1                 save an image of the disk, or restore it before a restart
mute 1, unmute 1               stop or resume heartbeats
heartbeats 1                   ask a member to send heartbeats to all others now
quarantine 3, trust 3          enter or leave quarantine
offer 1 3                      make member 1 offer a snapshot to 3
gone 1 2                       notify member 1 that the process of 2 has exited
reached 1 2 3                  notify member 1, after its start, that it can reach 2 and 3
unreachable 1 2                notify member 1 that messages to 2 were lost
reconnected 1 2                notify member 1 that its connection to 2 is new
expect-idle                    fail if a read waits, or a running member has applied less
status [1], log 1              print the members' state, or a log
timer 1, tail 1                print the election timer, or the indexes of the entries in memory
```
"""

import ast
from typing import Any

from kvnode.base.integer_types import Index, MemberID, Term
from kvnode.raft.configuration import (
    EMPTY,
    Change,
    ChangeType,
    Configuration,
    ConfigurationChange,
    decode_change,
    encode_change,
)
from kvnode.raft.errors import LogLostError, MessageError, ProposalRefusedError
from kvnode.raft.events import Cause
from kvnode.raft.ready import Ready
from kvnode.raft.types import (
    APPEND,
    CONTEXT_COMMIT,
    ENTRY_CONFIGURATION,
    ENTRY_NORMAL,
    HEARTBEAT,
    HEARTBEAT_RESPONSE,
    Entry,
    Message,
    Snapshot,
)
from tests.unit.raft.cluster import Cluster, Member
from tests.unit.raft.memory import MemoryStorage
from tests.unit.raft.names import MESSAGE_NAMES

SIGNS = {
    "+": ChangeType.ADD_VOTER,
    "~": ChangeType.ADD_LEARNER,
    "-": ChangeType.REMOVE,
    "^": ChangeType.PROMOTE,
    "=": ChangeType.UPDATE,
}


def parse_change(word: str) -> Change:
    return Change(SIGNS[word[0]], MemberID(int(word[1:])))


def parse_entry(word: str) -> Entry:
    """Reads `index/term`, or a configuration change such as `3/2:+4`."""
    position, _, change = word.partition(":")
    index, term = map(int, position.split("/"))
    if not change:
        return Entry(Index(index), Term(term), ENTRY_NORMAL, b"")
    data = encode_change(ConfigurationChange((parse_change(change),)))
    return Entry(Index(index), Term(term), ENTRY_CONFIGURATION, data)


def format_configuration(configuration: Configuration) -> str:
    text = "voters " + ",".join(map(str, configuration.voters))
    if configuration.learners:
        text += " learners " + ",".join(map(str, configuration.learners))
    return text


def format_change(change: ConfigurationChange) -> str:
    signs = {kind: sign for sign, kind in SIGNS.items()}
    return " ".join(signs[kind] + str(member) for kind, member in change.changes)


def format_entry(entry: Entry) -> str:
    data = (
        f"[{format_change(decode_change(entry.data))}]"
        if entry.type == ENTRY_CONFIGURATION
        else f'"{entry.data.decode()}"'
    )
    return f"{entry.index}/{entry.term} {data}"


def format_message(message: Message) -> str:
    text = f"{message.sender}->{message.to} {MESSAGE_NAMES[message.type]}"
    if message.term:
        text += f" term {message.term}"
    if message.type == APPEND:
        text += f" after {message.index}/{message.log_term} commit {message.commit}"
        text += "".join(f" {format_entry(entry)}" for entry in message.entries)
        return text + (" (commit only)" if message.context == CONTEXT_COMMIT else "")
    if message.type in (HEARTBEAT, HEARTBEAT_RESPONSE):
        text += f" round {message.context} commit {message.commit}"
        return text + (f" index {message.index}" if message.index else "")
    if message.reject:
        text += " REFUSED"
    if message.index or message.log_term:
        text += f" index {message.index}" + (f"/{message.log_term}" if message.log_term else "")
    if message.hint:
        text += f" hint {message.hint}"
    if message.commit:
        text += f" commit {message.commit}"
    if message.commit_term:
        text += f"/{message.commit_term}"
    if message.snapshot is not None:
        text += f" snapshot {format_snapshot(message.snapshot)}"
    if message.entries:
        text += "".join(f' "{entry.data.decode()}"' for entry in message.entries)
    if message.context == 1 and MESSAGE_NAMES[message.type] == "vote":
        text += " transfer"
    return text


def format_snapshot(snapshot: Snapshot) -> str:
    configuration = format_configuration(snapshot.configuration)
    return f"{snapshot.index}/{snapshot.term} ({configuration} @{snapshot.configuration_index})"


def format_ready(ready: Ready) -> list[str]:
    lines = [
        cause.value.format(", ".join(map(str, members)))
        for cause, members, _ in ready.election_events or ()
    ]
    if ready.soft_state is not None:
        leader, role = ready.soft_state
        lines.append(f"{role.name.lower().replace('_', '-')}, leader {leader}")
    if ready.configuration is not None:
        index, configuration = ready.configuration
        lines.append(f"configuration @{index}: {format_configuration(configuration)}")
    if ready.snapshot is not None:
        lines.append(f"install snapshot {format_snapshot(ready.snapshot)}")
    if ready.hard_state is not None:
        term, vote, commit = ready.hard_state
        lines.append(f"hard state: term {term} vote {vote} commit {commit}")
    lines += [f"write {format_entry(entry)}" for entry in ready.entries]
    lines += [f"send {format_message(message)}" for message in ready.messages]
    lines += [
        f"after write {ready.number}: {format_message(message)}"
        for message in ready.messages_after_persist
    ]
    if ready.committed is not None:
        first, last, term = ready.committed
        lines.append(f"apply {first}..{last} (term {term})")
    lines += [f"read {context}: index {index}" for context, index in ready.read_states]
    lines += [f"needs a snapshot: {member}" for member in ready.snapshot_requests]
    if ready.needs_persist:
        lines.append(f"= write {ready.number}")
    return lines


class Script(Cluster):
    """A cluster that runs script commands and records their output."""

    def __init__(self, members: int = 3, **options: object) -> None:
        self.lines: list[str] = []
        self.tracing = False
        self.images: dict[MemberID, tuple[MemoryStorage, int]] = {}
        self.auto_snapshot = True
        super().__init__(members, 1, **options)

    # Cluster's methods, with tracing.

    def take_ready(self, member: Member) -> bool:
        before = member.node.ready

        def traced_ready() -> Ready | None:
            ready = before()
            if ready is not None and self.tracing:
                self.lines += [f"{member.id}: {line}" for line in format_ready(ready)]
            return ready

        member.node = Spy(member.node, traced_ready)  # type: ignore[assignment]
        try:
            return super().take_ready(member)
        finally:
            member.node = member.node.node  # type: ignore[attr-defined]

    def make_snapshot(self, member: Member, wanted: MemberID) -> None:
        if self.auto_snapshot:
            member.node.send_snapshot(wanted, member.node.snapshot_at(Index(member.applied)))

    def persist_one(self, member: Member, acknowledge: bool = True) -> None:
        if self.tracing:
            self.lines.append(f"{member.id}: write {member.writing[0].number} is durable")
        super().persist_one(member, acknowledge)

    def deliver(self, message: Message) -> None:
        if self.tracing:
            cut = (message.sender, message.to) in self.cut or not self.members[message.to].up
            self.lines.append(format_message(message) + (" LOST" if cut else ""))
        super().deliver(message)

    # Commands.

    def run(self, words: list[str]) -> list[str]:
        self.lines = []
        command, *arguments = words
        self.tracing = command in ("ready", "persist", "deliver", "trace", "apply")
        try:
            getattr(self, "do_" + command.replace("-", "_"))(*arguments)
        except (ProposalRefusedError, MessageError, LogLostError) as error:
            self.lines.append(f"{type(error).__name__}: {error}")
        self.tracing = False
        self.check()
        self.check_counters()
        return self.lines

    def of(self, word: str) -> Member:
        return self.members[MemberID(int(word))]

    def do_joiner(self, member: str) -> None:
        self.add(MemberID(int(member)), EMPTY)

    def do_campaign(self, member: str) -> None:
        if not self.of(member).node.campaign():
            self.lines.append("may not campaign")

    def do_elect(self, member: str) -> None:
        self.elect(MemberID(int(member)))

    def do_tick(self, member: str, times: str = "1") -> None:
        for _ in range(int(times)):
            self.of(member).node.tick()

    def do_propose(self, member: str, *texts: str) -> None:
        for text in texts:
            index, term = self.of(member).node.propose(text.encode())
            self.lines.append(f"{index}/{term}")

    def do_change(self, member: str, word: str) -> None:
        index, term = self.of(member).node.propose_configuration(parse_change(word))
        self.lines.append(f"{index}/{term}")

    def do_read(self, member: str, name: str) -> None:
        self.read(self.of(member), name)

    def do_transfer(self, member: str, to: str) -> None:
        self.of(member).node.transfer_leadership(MemberID(int(to)))

    def do_request_transfer(self, member: str) -> None:
        self.of(member).node.request_transfer()

    def do_ready(self, member: str) -> None:
        if not self.take_ready(self.of(member)):
            self.lines.append("nothing")

    def do_persist(self, member: str, count: str = "1") -> None:
        for _ in range(int(count)):
            if self.of(member).writing:
                self.persist_one(self.of(member))
            else:
                self.lines.append("nothing to write")

    def do_apply(self, member: str) -> None:
        if not self.of(member).to_apply:
            self.lines.append("nothing to apply")
            return
        self.apply_one(self.of(member))
        self.lines.append(f"applied {self.of(member).applied}")

    def _take(self, words: tuple[str, ...]) -> list[Message]:
        count = 1 << 30
        fits = self.network
        for word in words:
            if "->" in word:
                sender, to = map(int, word.split("->"))
                fits = [m for m in fits if (m.sender, m.to) == (sender, to)]
            elif word.isdigit():
                count = int(word)
            else:
                fits = [m for m in fits if MESSAGE_NAMES[m.type] == word]
        taken = fits[:count]
        for message in taken:
            self.network.remove(message)
        return taken

    def do_deliver(self, *words: str) -> None:
        for message in self._take(words):
            self.deliver(message)

    def do_copy(self, *words: str) -> None:
        taken = self._take(words)
        self.network += taken + taken

    def do_drop(self, *words: str) -> None:
        for message in self._take(words):
            self.lines.append("lost " + format_message(message))
            self.report(message, delivered=False)

    def do_inject(self, link: str, name: str, *words: str) -> None:
        """Omitted fields are 0. A snapshot, `index/term`, has the sender's configuration."""
        sender, receiver = (self.of(word).node for word in link.split("->"))
        fields: dict[str, Any] = {"term": 0}
        for key, value in (word.split("=") for word in words):
            if key == "entries":
                fields[key] = [parse_entry(word) for word in value.split(",")]
            elif key == "snapshot":
                index, term, _, _ = parse_entry(value)
                fields[key] = Snapshot(
                    index, term, sender.configuration, sender.configuration_index
                )
            else:
                fields[key] = ast.literal_eval(value)
        [kind] = (kind for kind in MESSAGE_NAMES if MESSAGE_NAMES[kind] == name)
        receiver.step(Message(kind, receiver.id, sender.id, **fields))

    def do_settle(self) -> None:
        self.stabilize()

    def do_settle_one(self, member: str) -> None:
        self.settle(self.of(member))

    def do_trace(self) -> None:
        self.stabilize()

    def do_cut(self, first: str, other: str) -> None:
        a, b = MemberID(int(first)), MemberID(int(other))
        self.cut |= {(a, b), (b, a)}

    def do_reconnect(self) -> None:
        self.cut.clear()

    def do_crash(self, member: str, durable: str = "0") -> None:
        self.crash(self.of(member), int(durable))

    def do_restart(self, member: str) -> None:
        self.of(member).start(self.seed)

    def do_checkpoint(self, member: str) -> None:
        self.of(member).checkpoint = self.of(member).applied

    def do_compact(self, member: str, index: str) -> None:
        self.of(member).checkpoint = self.of(member).applied
        self.of(member).storage.compact(int(index))

    def do_lose(self, member: str, last: str) -> None:
        storage = self.of(member).storage
        del storage.list[int(last) - storage.before[0] :]
        self.of(member).checkpoint = min(self.of(member).checkpoint, int(last))

    def do_image(self, member: str) -> None:
        node = self.of(member)
        self.images[node.id] = (node.storage.copy(), node.checkpoint)

    def do_old(self, member: str) -> None:
        node = self.of(member)
        node.storage, node.checkpoint = self.images[node.id]

    def do_expect_idle(self) -> None:
        assert not self.reads, f"the reads {list(self.reads)} still wait"
        applied = {member.applied for member in self.members.values() if member.up}
        assert len(applied) == 1, f"the members have applied {applied}"

    def do_mute(self, member: str) -> None:
        self.of(member).node.mute(True)

    def do_heartbeats(self, member: str) -> None:
        self.of(member).node.send_heartbeats()

    def do_resign(self, member: str) -> None:
        self.of(member).node.give_up_leadership(Cause.DISK_STALLED)

    def do_reached(self, member: str, *others: str) -> None:
        done = self.of(member).node.report_reached([MemberID(int(other)) for other in others])
        self.lines.append("done" if done else "too early")

    def do_unreachable(self, member: str, other: str) -> None:
        self.of(member).node.report_unreachable(MemberID(int(other)))

    def do_reconnected(self, member: str, other: str) -> None:
        self.of(member).node.report_reconnected(MemberID(int(other)))

    def do_gone(self, member: str, other: str) -> None:
        self.of(member).node.report_gone(MemberID(int(other)))

    def do_unmute(self, member: str) -> None:
        self.of(member).node.mute(False)

    def do_quarantine(self, member: str) -> None:
        self.of(member).node.set_quarantine(True)

    def do_trust(self, member: str) -> None:
        self.of(member).node.set_quarantine(False)

    def do_offer(self, member: str, to: str) -> None:
        if not self.of(member).node.offer_snapshot(MemberID(int(to))):
            self.lines.append("not offered")

    def do_status(self, member: str = "") -> None:
        for each in self.members.values():
            if member in ("", str(each.id)):
                self._print_status(each)

    def _print_status(self, member: Member) -> None:
        if not member.up:
            self.lines.append(f"{member.id}: down")
            return
        s = member.node
        learner = s.id in s.configuration.learners
        role = "learner" if learner else s.role.name.lower().replace("_", "-")
        text = f"{s.id}: {role} term {s.term} leader {s.leader} commit {s.log.committed}"
        text += f" durable {s.log.persisted} last {s.log.last_index}/{s.log.last_term}"
        text += f" {format_configuration(s.configuration)} @{s.configuration_index}"
        text += " removed" if s.removed else ""
        text += " sole" if member.node.sole_voter else ""
        self.lines.append(text)
        self.lines += [
            f"   {other}: {progress}" for other, progress in member.node.progress.items()
        ]

    def do_timer(self, member: str) -> None:
        node = self.of(member).node
        self.lines.append(
            f"{member}: {node.election_elapsed} of {node.random_election_ticks} ticks"
        )

    def do_tail(self, member: str) -> None:
        indexes = [entry.index for entry in self.of(member).node.log.tail]
        self.lines.append(f"{member}: in memory {indexes}")

    def do_log(self, member: str) -> None:
        log = self._log_of(self.of(member))
        self.lines += [format_entry(log[index]) for index in sorted(log)]


class Spy:
    """A proxy for a node that intercepts `ready`."""

    def __init__(self, node: object, ready: object) -> None:
        self.node = node
        self.ready = ready

    def __getattr__(self, name: str) -> object:
        return getattr(self.node, name)


def play_lines(script: Script, lines: list[str]) -> tuple[Script, list[str]]:
    """Runs commands, and returns the cluster (which may be a new one) and the output."""
    output: list[str] = []
    for line in lines:
        words = line.split()
        if not words or words[0].startswith("#"):
            continue
        if words[0] == "cluster":
            options = dict(word.split("=") for word in words[2:])
            script = Script(
                int(words[1]), **{key: ast.literal_eval(v) for key, v in options.items()}
            )
        else:
            output += script.run(words)
    return script, output
