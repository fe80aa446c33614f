"""The `lock` and `elect` commands. They use etcdctl's keys, so both tools can share a lock."""

import os
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from contextlib import suppress

from kvnode.base.system.interrupts import EXIT_SIGINT, interrupt
from kvnode.base.system.utf8_mode import PYTHON
from kvnode.cli.children import lock_guard
from kvnode.cli.children.lock_guard import RESULT, UPDATE
from kvnode.cli.children.process_tree import child_pids
from kvnode.cli.children.signal_relay import forwarded_signals
from kvnode.cli.fault import EXIT_ARGS, Fault
from kvnode.cli.flags import Args, number, positional, switch
from kvnode.cli.global_flags import client_command, connect, output
from kvnode.cli.output.responses import Output
from kvnode.client.blocking import Lock
from kvnode.client.client import Client

_EXIT_SIGNAL = 128  # plus the signal's number, as in a shell
_UPDATE_SECONDS = 0.1  # how late `lock_guard` learns of a renewal, or of the key's deletion
_LOST = "its key was deleted, or its lease was not renewed in time; another program may hold it now"


@client_command("NAME [-- COMMAND...]", number("ttl", "TTL of the lock in seconds", default=10))
def lock(args: Args) -> None:
    """Acquires a distributed lock, and holds it while COMMAND runs or until Ctrl-C.

    # Run a job on only one machine at a time; the others wait
    kvnode lock jobs -- ./nightly.sh --all

    COMMAND gets kvnode's environment, with any login in it, plus ETCD_LOCK_KEY and ETCD_LOCK_REV.
    Its exit status is passed on. A signal such as SIGTERM reaches it once, and the lock is held
    until it has ended.

    If the lock is lost or about to expire, or if kvnode is killed, COMMAND gets SIGTERM. A tenth of
    the TTL later, all its processes get SIGKILL. A lost lock gives the exit status 1.
    """
    if not args.positional:
        raise Fault("lock takes a lock name argument and an optional command to execute", EXIT_ARGS)
    name, *command = args.positional
    out = output(args, unsupported=["table"])
    lost = threading.Event()
    _interrupt_on_termination()
    with (
        connect(args) as client,
        client.lock(os.fsencode(name), ttl=args.ttl, on_lost=lambda _: lost.set()) as held,
    ):
        if command:
            _execute(command, held, grace_seconds=max(args.ttl, 1) / 10)
        else:
            _show_key(out, client, held.key)
            _hold(lost, "session expired")


@client_command("NAME [PROPOSAL]", switch("listen l", "Print the current and each new leader"))
def elect(args: Args) -> None:
    """Campaigns in an election and leads until Ctrl-C, or observes the election.

    # Wait to become the leader, and announce the value node-1
    kvnode elect scheduler node-1

    # Print the leader, and each new one
    kvnode elect scheduler --listen

    The election is among your own programs. It does not affect the cluster's leader.
    """
    error = "elect takes one election name argument and an optional proposal argument"
    name, *proposal = map(os.fsencode, positional(args, 1, error, optional=1))
    if proposal and args.listen:
        raise Fault("proposal given but -l is set", EXIT_ARGS)
    if not proposal and not args.listen:
        raise Fault("no proposal argument but -l not set", EXIT_ARGS)
    out = output(args, unsupported=["table"])
    lost = threading.Event()
    _interrupt_on_termination()
    with connect(args) as client:
        election = client.election(name)
        if args.listen:
            with suppress(KeyboardInterrupt):
                for leader in filter(None, election.observe()):
                    _show_key(out, client, leader.key)
            return
        with election.lead(proposal[0], on_lost=lambda _: lost.set()) as held:
            _show_key(out, client, held.key)
            _hold(lost, "elect: session expired")


def _interrupt_on_termination() -> None:
    """Treats SIGTERM and SIGHUP like Ctrl-C, so that the key is deleted. nohup is respected."""
    signal.signal(signal.SIGTERM, interrupt)
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:
        signal.signal(signal.SIGHUP, interrupt)


def _execute(command: list[str], held: Lock, grace_seconds: float) -> None:
    """Runs a command under `lock_guard`, and keeps that process informed until it is done."""

    signals: set[int] = set()

    def update(received: int = 0, _: object = None) -> None:
        signals.add(received)
        if channel.fileno() >= 0:  # a signal may also arrive while the lock is released
            with suppress(ConnectionError):
                held_until = time.monotonic() + held._inner._seconds_left
                channel.sendall(UPDATE.pack(held_until, received))

    variables = {"ETCD_LOCK_KEY": os.fsdecode(held.key), "ETCD_LOCK_REV": str(held.revision)}
    lock_guard.adopt_orphans()
    unrelated = child_pids()  # such as the `tee` of a shell's >(tee log)
    channel, other_end = socket.socketpair()
    with channel:
        update()
        for forwarded in forwarded_signals():
            signal.signal(forwarded, update)
        with other_end:
            other_end.set_inheritable(True)
            arguments = str(other_end.fileno()), str(grace_seconds), *command
            watchdog = subprocess.Popen(
                [*PYTHON, "-P", "-m", lock_guard.__name__, *arguments],
                env=os.environ | variables,
                close_fds=False,  # the command may read a shell's <(...)
            )
        while not select.select([channel], [], [], _UPDATE_SECONDS)[0]:
            update()
        result = b""
        with suppress(ConnectionError):
            result = channel.recv(RESULT.size, socket.MSG_WAITALL)
    watchdog.wait()
    if not result:
        lock_guard.kill_orphans(spared=unrelated)
        if signal.SIGINT in signals:  # It ends a `lock_guard` that has no handlers yet.
            raise KeyboardInterrupt
        raise Fault("the command was killed, because the process that guards it has died")
    errno, status, was_lost = RESULT.unpack(result)
    if errno:
        raise OSError(errno, os.strerror(errno), command[0])
    if was_lost or not held.held:
        raise Fault("the lock was lost while the command ran", hint=_LOST)
    # Many programs exit with 130 after Ctrl-C, instead of dying of it.
    by_sigint = status == -signal.SIGINT or (status == EXIT_SIGINT and signal.SIGINT in signals)
    cause = KeyboardInterrupt() if by_sigint else None
    if status < 0:
        raise Fault(f"signal: {signal.strsignal(-status)}", _EXIT_SIGNAL - status) from cause
    if status:
        raise Fault(f"exit status {status}", status) from cause


def _show_key(out: Output, client: Client, key: bytes) -> None:
    """Prints a key and its value, if the key still exists."""
    out.show(client.range(key), out.range)
    sys.stdout.flush()


def _hold(lost: threading.Event, error: str) -> None:
    """Waits for Ctrl-C, SIGTERM or SIGHUP. Fails with `error` if the lock is lost first."""
    with suppress(KeyboardInterrupt):
        lost.wait()
        raise Fault(error, hint=_LOST)
