"""The `watch` command, compatible with etcdctl.

The client's watch delivers each event once, but without the response that carried it.
`_PrintedWatch` keeps that response's header, which -w json needs.
"""

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial

from kvnode.base.errors import RequestError, StoreReplacedError
from kvnode.cli.children.event_commands import event_commands
from kvnode.cli.etcdctl.txn import split_words
from kvnode.cli.fault import EXIT_ARGS, EXIT_INPUT, EXIT_INTERRUPTED, Fault
from kvnode.cli.flags import Args, Command, positional, switch, when
from kvnode.cli.global_flags import client_command, connect, output
from kvnode.cli.output.formats import quote
from kvnode.cli.output.responses import Output
from kvnode.cli.output.stdio import report, write_line
from kvnode.cli.terminal_notes import note_if_folder
from kvnode.client.async_client import AsyncClient
from kvnode.client.messages import prefix_range
from kvnode.client.reads.watch import AsyncWatch, WatchStream
from kvnode.client.results import Event, Header, WatchResult

FLAGS = (
    switch("prefix", "Watch all keys that start with KEY"),
    when("rev", "Revision or time to start from"),
    switch("prev-kv", "Also print the previous key-value pair"),
    switch("progress-notify", "Print the server's progress notifications"),
)
_WRONG_COUNT = "bad number of arguments"
_Execute = Callable[[dict[str, str]], None]
"""Runs a watch's command with an event's variables."""


@client_command(
    "[KEY] [RANGE_END] [-- COMMAND...]",
    switch("interactive i", "Read `watch ...` and `progress` from standard input"),
    *FLAGS,
)
def watch(args: Args) -> None:
    """Prints changes of a key, a range or a prefix as they happen.

    # Print each change in a folder, until Ctrl-C
    kvnode watch --prefix /shop/

    # Begin with the changes that you have missed since revision 42
    kvnode watch --prefix /shop/ --rev 42

    # Run a command after each change
    kvnode watch /config/app -- systemctl reload app

    COMMAND runs once for each event. It gets kvnode's environment, with any login in it, plus
    ETCD_WATCH_REVISION, ETCD_WATCH_EVENT_TYPE, ETCD_WATCH_KEY and ETCD_WATCH_VALUE. A signal that
    ends the watch also reaches a running COMMAND once, and the watch waits for it.
    """
    out = output(args, unsupported=["table", "protobuf"])
    if args.interactive:
        positional(args, 0, _WRONG_COUNT, "with --interactive, type a line such as: watch KEY")
        _interactive(args, out)
        return
    span, words = _range_and_command(args)
    with connect(args) as client, ExitStack() as stack:
        execute = partial(stack.enter_context(event_commands(words)).run, words) if words else None
        if span[0].endswith((b"/", b"/*")):
            note_if_folder(args, client, "watch", *span)
        client._background.run(
            lambda: _print(_PrintedWatch(client._async._watches, args, span), out, execute)
        )
    raise Fault("watch is canceled by the server", EXIT_INTERRUPTED)


def _range_and_command(args: Args) -> tuple[tuple[bytes, bytes], list[str]]:
    """Returns (key, range_end) and the command to run. ETCDCTL_WATCH_* can supply the range."""
    words = args.positional if args.dash is None else args.positional[: args.dash]
    command = [] if args.dash is None else args.positional[args.dash :]
    if args.dash is not None and not command:
        raise Fault(f"{_WRONG_COUNT} (found separator --, but no commands)", EXIT_ARGS)
    key, end = (os.environ.get(f"ETCDCTL_WATCH_{name}", "") for name in ("KEY", "RANGE_END"))
    if end and not key:
        raise Fault(
            f'ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END="{end}"', EXIT_ARGS
        )
    if key and words:
        raise Fault(f"{_WRONG_COUNT} (found conflicting environment key)", EXIT_ARGS)
    if key:
        words = [key, end] if end else [key]
    if not 1 <= len(words) <= 2:
        raise Fault(_WRONG_COUNT, EXIT_ARGS, "kvnode watch KEY, or kvnode watch --prefix PREFIX")
    if len(words) == 2 and args.prefix:
        raise Fault("`range_end` and `--prefix` are mutually exclusive", EXIT_ARGS)
    first, *rest = map(os.fsencode, words)
    if args.prefix:
        return prefix_range(first), command
    range_end = rest[0] if rest else b""
    return (first, range_end), command


class _PrintedWatch(AsyncWatch):
    """A watch that keeps the last response header and can print progress notifications."""

    header = Header.decode(b"")

    def __init__(self, watches: WatchStream, args: Args, span: tuple[bytes, bytes]) -> None:
        super().__init__(watches, *span, start_revision=args.rev, prev_kv=args.prev_kv)
        self._prints_progress = args.progress_notify

    def _on_events(self, response: WatchResult, size: int) -> None:
        self.header = response.header
        super()._on_events(response, size)

    def _on_progress(self, revision: int) -> None:
        super()._on_progress(revision)
        if self._prints_progress:
            _print_progress(revision)


class _InteractiveWatches(WatchStream):
    """The watches of an interactive session. Prints a notification for each `progress` line."""

    progress_requests = 0

    @classmethod
    async def create(cls, client: AsyncClient) -> _InteractiveWatches:
        return cls(client._link, client.timeout)

    async def print_progress(self) -> None:
        self.progress_requests += 1
        self.request_progress()

    def on_progress(self, revision: int) -> None:
        super().on_progress(revision)
        if self.progress_requests:
            self.progress_requests -= 1
            _print_progress(revision)


def _print_progress(revision: int) -> None:
    write_line(f"progress notify: {revision}")
    sys.stdout.flush()


async def _print(watch: _PrintedWatch, out: Output, execute: _Execute | None) -> None:
    """Prints events, and runs any command for each, until the server cancels the watch."""
    try:
        while events := await watch.take():
            response = WatchResult(
                header=watch.header,
                watch_id=0,
                created=False,
                canceled=False,
                compact_revision=0,
                cancel_reason="",
                fragment=False,
                events=events,
            )
            out.show(response, partial(_event_lines, out))
            sys.stdout.flush()
            if execute:
                for event in events:
                    execute(_event_variables(event, watch.header.revision))
    except (RequestError, StoreReplacedError) as error:
        report(f"watch was canceled ({error})")


def _event_lines(out: Output, response: WatchResult) -> Iterator[str | bytes]:
    for event in response.events:
        yield event.type
        yield from out.pairs([event.prev_kv, event.kv])


def _event_variables(event: Event, revision: int) -> dict[str, str]:
    return {
        "ETCD_WATCH_REVISION": str(revision),
        "ETCD_WATCH_EVENT_TYPE": quote(event.type),
        "ETCD_WATCH_KEY": quote(event.kv.key),
        "ETCD_WATCH_VALUE": quote(event.kv.value),
    }


# --- interactive ----------------------------------------------------------------------------------


def _interactive(args: Args, out: Output) -> None:
    """Starts the watches that standard input requests. They print from the client's thread."""
    command = Command(watch.run, watch.usage, FLAGS)
    with event_commands() as commands, connect(args) as client:
        run = client._background.run
        watches = run(partial(_InteractiveWatches.create, client._async))
        for line in sys.stdin:
            words = split_words(line.rstrip("\n"))
            if words[:1] == ["progress"]:
                run(watches.print_progress)
            elif words[:1] == ["watch"]:
                options = command.parse("watch", words[1:])
                span, words = _range_and_command(options)
                execute = partial(commands.run, words) if words else None
                run(partial(_start, _PrintedWatch(watches, options, span), out, execute))
            else:
                report(f"Invalid command {line.rstrip()} (only support watch)")
    raise Fault("error reading watch request line: EOF", EXIT_INPUT)


async def _start(watch: _PrintedWatch, out: Output, execute: _Execute | None) -> None:
    """Opens a watch, and prints its events in the background."""
    await watch.open()
    watch._link.spawn(_print(watch, out, execute))
