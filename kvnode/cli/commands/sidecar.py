"""The commands `render`, `exec` and `register`, for programs that know nothing of kvnode."""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import re
import signal
import sys
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NoReturn

from kvnode.base.errors import UnavailableError
from kvnode.cli.fault import EXIT_ARGS, Fault, hint_for
from kvnode.cli.flags import Args, Flag, number, positional, seconds, switch
from kvnode.cli.global_flags import client_command, connect_with, warn_if_unavailable
from kvnode.cli.output.stdio import report
from kvnode.client.async_client import AsyncClient
from kvnode.client.concurrency.threads import in_thread
from kvnode.client.recipes.shell_command import reap_orphans
from kvnode.sidecar.key_feed import KeyFeed
from kvnode.sidecar.variables import as_variables, check_size

# A shell uses the same two statuses.
EXIT_CANNOT_RUN = 126
EXIT_NOT_FOUND = 127
STDOUT = "-"

_FEED = (
    Flag("prefix", "The folder of keys to read", default=None, metavar="PREFIX"),
    switch("allow-empty", "Accept a prefix without keys, and an empty result"),
)


def _mode(text: str) -> int:
    if not re.fullmatch("(0o?)?[0-7]{1,4}", text):
        raise ValueError("must be octal digits, such as 0644")
    return int(text, 8)


@client_command(
    "TEMPLATE FILE [TEMPLATE FILE]...",
    *_FEED,
    switch("allow-stale", "If the store is down, keep the files, warn, and exit with 0"),
    switch("follow", "Keep running, and render again after each change"),
    Flag("check", "Shell command that must accept the new contents, in {file}", metavar="CHECK"),
    Flag("reload", "Shell command to run after a file has changed", metavar="CMD"),
    seconds("timeout", "Kill a check or a reload after this long  [30s]", default=30.0),
    seconds(
        "settle", "Wait until the changes have paused this long  [0s]", default=0.0, allow_zero=True
    ),
    Flag(
        "mode", "Each file's mode  [as it is, or 0600]", default=None, metavar="OCTAL", parse=_mode
    ),
)
def render(args: Args) -> None:
    """Writes files from Jinja2 templates and the keys under a prefix.

    # Try a template, and print the result
    kvnode render nginx.conf.j2 - --prefix /web/

    # Keep a file current, check each version, and reload the program
    kvnode render nginx.conf.j2 /etc/nginx/nginx.conf --prefix /web/ --follow \\
        --check 'nginx -t -c {file}' --reload 'nginx -s reload'

    With `--prefix /web/`, `{{ key("db/host") }}` in a template becomes the value of /web/db/host.
    `key("port", 80)` has a default. A template can also call `keys("servers")`, `folders("sites")`,
    `env("ZONE")` and `hostname()`.

    You can give several pairs of a template and a file. They are rendered from the same revision,
    and share one --check and one --reload, which name them {file1}, {file2} and so on. After a
    failure, all files stay as they were.
    """
    from kvnode.sidecar.rendered_files import RenderedFiles, render_text
    from kvnode.sidecar.template import Template

    sources, paths = _templates_and_files(args)
    _check_placeholders(args, len(paths))
    prefix = _prefix(args)
    templates = [Template(source) for source in sources]
    files = RenderedFiles(
        dict(zip(map(Path, paths), templates, strict=True)),
        check=args.check,
        reload=args.reload,
        seconds=args.timeout,
        mode=args.mode,
    )

    async def run(client: AsyncClient) -> None:
        async with client:
            feed = KeyFeed(client, prefix, cache="", allow_empty=args.allow_empty)
            if args.follow:
                _on_hangup(feed.wake)
                await _wait_open(feed)
                return await files.follow(feed, args.settle)
            try:
                await feed.open()
            except UnavailableError as outage:
                if not args.allow_stale:
                    raise
                return files.keep(outage, args.allow_empty)
            if paths == [STDOUT]:
                sys.stdout.buffer.write(await render_text(templates[0], feed, feed.take()))
            else:
                await files.update(feed)

    has_finished = _run(run(connect_with(AsyncClient, args)))
    if not has_finished and not args.follow:
        raise KeyboardInterrupt


def _templates_and_files(args: Args) -> tuple[list[str], list[str]]:
    templates = args.positional[::2]
    files = args.positional[1::2]
    if not files or len(templates) != len(files):
        raise Fault(
            "render takes a template and the file to write, or several such pairs",
            EXIT_ARGS,
            "the file - prints the result",
        )
    read = set(map(os.path.realpath, templates))
    written = set(map(os.path.realpath, files))
    if len(written) < len(files) or read & written:
        raise Fault("the templates and their results must all be different files", EXIT_ARGS)
    for file in files:
        if file.endswith((".j2", ".jinja", ".jinja2")):  # as after `render *.j2`
            raise Fault(
                f"{file} looks like a template, and would be overwritten",
                EXIT_ARGS,
                "follow each template by its file: a.j2 a.conf b.j2 b.conf",
            )
    needs_file = args.follow or args.check or args.reload or args.allow_stale or args.mode
    if STDOUT in files and (needs_file or len(files) > 1):
        raise Fault(
            "- prints one template once, so it excludes other files, --follow, --check, "
            "--reload, --mode and --allow-stale",
            EXIT_ARGS,
        )
    return templates, files


def _check_placeholders(args: Args, file_count: int) -> None:
    from kvnode.sidecar.rendered_files import PLACEHOLDER

    known = [f"{{file{number}}}" for number in range(1, file_count + 1)]
    if file_count == 1:
        known.insert(0, "{file}")
    for found in PLACEHOLDER.finditer(f"{args.check} {args.reload}"):
        if found[0] not in known:
            raise Fault(f"{found[0]} does not name one file; use {' or '.join(known)}", EXIT_ARGS)
    if args.check and not PLACEHOLDER.search(args.check):
        raise Fault(
            f"--check lacks {known[0]}, so it would not see the new contents",
            EXIT_ARGS,
            f"it runs before the file is replaced: --check 'nginx -t -c {known[0]}'",
        )


async def _wait_open(feed: KeyFeed) -> None:
    """Waits for the end of an outage. A refusal, such as a wrong password, is raised."""
    last_error = ""
    while True:
        try:
            await feed.open()
            return
        except UnavailableError as error:
            if last_error != str(error):
                last_error = str(error)
                report(f"waiting for the store: {last_error}", hint_for(error))
            await asyncio.sleep(1)


@client_command(
    "-- COMMAND...",
    *_FEED,
    Flag(
        "cache",
        "Keep the keys in this file, and start from it if the store is down",
        metavar="FILE",
    ),
    Flag(
        "allow",
        "Protected variables that keys may set, such as PATH",
        metavar="NAMES",
        repeats=True,
    ),
)
def exec_command(args: Args) -> None:
    """Runs a program with the keys under a prefix as environment variables.

    # See which variables a program would get
    kvnode exec --prefix /shop/ -- env

    # Start a server, with the last known keys if the store is down
    kvnode exec --prefix /shop/ --cache shop.cache -- ./server --port 80

    The key /shop/db/host becomes DB_HOST. The program replaces this process, so it gets its signals
    and sets its exit status.
    """
    if not args.positional:
        raise Fault("exec takes the command to run, after --", EXIT_ARGS)
    prefix = _prefix(args)
    variables = _inherited_variables()

    async def read(client: AsyncClient) -> None:
        async with client, KeyFeed(client, prefix, args.cache, args.allow_empty) as feed:
            contents = feed.take()
            pairs = sorted((kv.key, kv.value) for kv in contents.kvs)
            variables.update(as_variables(prefix, pairs, args.allow.split(",")))
            check_size(args.positional, variables)
            await feed.accept(contents)

    with _printing_the_log():
        asyncio.run(read(connect_with(AsyncClient, args)))
    _become(args.positional, variables)


def _inherited_variables() -> dict[bytes, bytes]:
    """In the C locale, Python sets LC_CTYPE as it starts. Linux still has the original."""
    variables = dict(os.environb)
    with suppress(OSError):
        original = Path("/proc/self/environ").read_bytes().split(b"\0")
        variables.pop(b"LC_CTYPE", None)
        for assignment in original:
            if assignment.startswith(b"LC_CTYPE="):
                variables[b"LC_CTYPE"] = assignment.removeprefix(b"LC_CTYPE=")
    return variables


def _become(command: list[str], variables: dict[bytes, bytes]) -> NoReturn:
    sys.stderr.flush()
    # Python ignores these signals, and the program would inherit that.
    for ignored in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(ignored, signal.SIG_DFL)
    try:
        os.execvpe(command[0] or " ", command, variables)
    except OSError as error:
        status = EXIT_NOT_FOUND if error.errno == errno.ENOENT else EXIT_CANNOT_RUN
        raise Fault(f"cannot run {command[0]}: {error.strerror}", status) from None


@client_command(
    "NAME ADDRESS",
    Flag(
        "check",
        "A URL that must answer with 2xx, or a shell command",
        default=None,
        metavar="CHECK",
    ),
    seconds("every", "Pause between checks  [2s]", default=2.0),
    seconds("timeout", "A check that takes longer has failed  [5s]", default=5.0),
    number(
        "ttl", "Seconds for which the entry outlives a killed process  [10]", default=10, least=1
    ),
    Flag("dns", "Also write a record with this name for CoreDNS", metavar="NAME"),
    Flag(
        "dns-path",
        "The path in CoreDNS's etcd plugin  [/skydns]",
        default="/skydns",
        metavar="PREFIX",
    ),
)
def register(args: Args) -> None:
    """Announces a service while its check passes, until SIGTERM or Ctrl-C.

    # List this server under services/web while it is healthy
    kvnode register services/web 10.0.0.5:80 --check http://10.0.0.5/health

    The entry is the key NAME/ADDRESS. etcd's gRPC resolver finds it as etcd:///NAME. It returns by
    itself after an outage.
    """
    name, address = positional(args, 2, "register takes a service's name and its HOST:PORT")

    async def run(client: AsyncClient) -> None:
        _on_hangup(lambda: None)  # with SIG_IGN, the checks would ignore it too
        async with client:
            try:
                entry = client.register(
                    name,
                    address,
                    check=args.check,
                    ttl=args.ttl,
                    interval=args.every,
                    check_timeout=args.timeout,
                    dns=args.dns,
                    dns_path=args.dns_path,
                )
            except UnicodeError:
                raise  # `main` explains it
            except ValueError as error:
                raise Fault(str(error), EXIT_ARGS) from None
            async with entry:
                if not entry.registered:
                    await in_thread(lambda: warn_if_unavailable(args))
                await asyncio.Event().wait()

    _run(run(connect_with(AsyncClient, args)))


def _prefix(args: Args) -> bytes:
    """A prefix is a folder, as for `import`."""
    if args.prefix is None:
        raise Fault("--prefix is missing", EXIT_ARGS, '--prefix "" means all keys')
    return os.fsencode(args.prefix and args.prefix.removesuffix("/") + "/")


def _on_hangup(action: Callable[[], None]) -> None:
    """Service managers send SIGHUP to ask for a reload, so it must not end a lasting command."""
    asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, action)


def _run(work: Coroutine[Any, Any, None]) -> bool:
    """Runs `work`, and prints what it logs. Returns False if a signal has cancelled it."""

    async def run() -> bool:
        task = asyncio.ensure_future(work)

        def cancel_once() -> None:
            if not task.cancelling():  # a second signal must not interrupt the cleanup
                task.cancel()

        for stop in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            if signal.getsignal(stop) != signal.SIG_IGN:  # nohup ignores SIGHUP
                task.get_loop().add_signal_handler(stop, cancel_once)
        if sys.platform == "linux":
            task.get_loop().add_signal_handler(signal.SIGCHLD, reap_orphans)
        with suppress(asyncio.CancelledError):
            await task
        return not task.cancelled()

    with _printing_the_log():
        return asyncio.run(run())


@contextmanager
def _printing_the_log() -> Iterator[None]:
    log = logging.getLogger("kvnode")
    handler = logging.StreamHandler()
    level = log.level
    log.addHandler(handler)
    log.setLevel(logging.INFO)
    try:
        yield
    finally:
        log.removeHandler(handler)
        log.setLevel(level)
