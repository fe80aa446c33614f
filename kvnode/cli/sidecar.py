"""The commands `render`, `exec` and `register`, for programs that know nothing of kvnode."""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import re
import signal
import sys
from collections.abc import Coroutine
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn

from kvnode.base.errors import UnavailableError
from kvnode.cli.fault import EXIT_ARGS, Fault, hint_for
from kvnode.cli.flags import Args, Flag, number, positional, seconds, switch
from kvnode.cli.printing import report
from kvnode.cli.session import client_command, connect_with, warn_if_unavailable
from kvnode.client.async_client import AsyncClient
from kvnode.client.threads import in_thread
from kvnode.sidecar.feed import Feed
from kvnode.sidecar.variables import as_variables, check_size

EXIT_CANNOT_RUN, EXIT_NOT_FOUND = 126, 127      # as in a shell

_FEED = (
    Flag("prefix", "The folder of keys to read", None, "PREFIX"),
    Flag("cache", "Keep the keys in this file, and start from it if the store is down", "", "FILE"),
    switch("allow-empty", "Accept a prefix without keys, and an empty result"),
)


def _mode(text: str) -> int:
    if not re.fullmatch("(0o?)?[0-7]{1,4}", text):
        raise ValueError("must be octal digits, such as 0644")
    return int(text, 8)


@client_command(
    "TEMPLATE FILE", *_FEED,
    switch("follow", "Keep running, and render again after each change"),
    Flag("check", "Shell command that must accept the new contents, in {file}", "", "CHECK"),
    Flag("reload", "Shell command to run after the file has changed", "", "CMD"),
    seconds("timeout", "Kill a check or a reload after this long  [30s]", 30.0),
    seconds("settle", "Wait until the changes have paused this long  [0s]", 0.0, allow_zero=True),
    Flag("mode", "The file's mode  [as it is, or 0600]", None, "OCTAL", parse=_mode),
)
def render(args: Args) -> None:
    """Writes a file from a Jinja2 template and the keys under a prefix.

    kvnode render nginx.conf.j2 /etc/nginx/nginx.conf --prefix /web/ --follow \\
        --check 'nginx -t -c {file}' --reload 'nginx -s reload'

    A template calls key("db/host"), key("port", 80), keys("servers") and folders("sites"). The file
    is replaced atomically. After any failure it stays as it was.
    """
    from kvnode.sidecar.rendering import PLACEHOLDER, RenderedFile
    from kvnode.sidecar.template import Template

    template, path = positional(args, 2, "render takes a template and the file to write")
    paths = [os.path.realpath(one) for one in (template, path, args.cache) if one]
    if len(set(paths)) < len(paths):
        raise Fault("the template, the file and the cache must be different files", EXIT_ARGS)
    if args.check and PLACEHOLDER not in args.check:
        raise Fault(f"--check lacks {PLACEHOLDER}, so it would not see the new contents", EXIT_ARGS,
                    f"it runs before the file is replaced: --check 'nginx -t -c {PLACEHOLDER}'")
    prefix = _prefix(args)
    file = RenderedFile(Template(template), Path(path), args.check, args.reload,
                        args.timeout, args.mode)

    async def run(client: AsyncClient) -> None:
        async with client:
            feed = Feed(client, prefix, args.cache, args.allow_empty)
            if not args.follow:
                return await file.update(await feed)
            await _wait_open(feed)
            await file.follow(feed, args.settle)

    if not _run(run(connect_with(AsyncClient, args))) and not args.follow:
        raise KeyboardInterrupt


async def _wait_open(feed: Feed) -> None:
    """Waits for the end of an outage. A refusal, such as a wrong password, is raised."""
    said = ""
    while True:
        try:
            await feed.open()
            return
        except UnavailableError as error:
            if said != str(error):
                report(f"waiting for the store: {(said := str(error))}", hint_for(error))
            await asyncio.sleep(1)


@client_command(
    "-- COMMAND...", *_FEED,
    Flag("allow", "Protected variables that keys may set, such as PATH", "", "NAMES", repeats=True),
)
def exec_command(args: Args) -> None:
    """Runs a program with the keys under a prefix as environment variables.

    kvnode exec --prefix /shop/ -- ./server --port 80

    The key /shop/db/host becomes DB_HOST. The program replaces this process, so it gets its signals
    and sets its exit status.
    """
    if not args.positional:
        raise Fault("exec takes the command to run, after --", EXIT_ARGS)
    prefix, variables = _prefix(args), _inherited_variables()

    async def read(client: AsyncClient) -> None:
        async with client, Feed(client, prefix, args.cache, args.allow_empty) as feed:
            contents = feed.take()
            pairs = sorted((kv.key, kv.value) for kv in contents.kvs)
            variables.update(as_variables(prefix, pairs, args.allow.split(",")))
            check_size(args.positional, variables)
            await feed.accept(contents)

    asyncio.run(read(connect_with(AsyncClient, args)))
    _become(args.positional, variables)


def _inherited_variables() -> dict[bytes, bytes]:
    """In the C locale, Python sets LC_CTYPE as it starts. Linux still has the original."""
    variables = dict(os.environb)
    with suppress(OSError):
        original = Path("/proc/self/environ").read_bytes().split(b"\0")
        variables.pop(b"LC_CTYPE", None)
        variables.update(one.partition(b"=")[::2] for one in original if one[:9] == b"LC_CTYPE=")
    return variables


def _become(command: list[str], variables: dict[bytes, bytes]) -> NoReturn:
    sys.stderr.flush()
    for ignored in (signal.SIGPIPE, signal.SIGXFSZ):    # by Python; the program would inherit that
        signal.signal(ignored, signal.SIG_DFL)
    try:
        os.execvpe(command[0] or " ", command, variables)
    except OSError as error:
        status = EXIT_NOT_FOUND if error.errno == errno.ENOENT else EXIT_CANNOT_RUN
        raise Fault(f"cannot run {command[0]}: {error.strerror}", status) from None


@client_command(
    "NAME ADDRESS",
    Flag("check", "A URL that must answer with 2xx, or a shell command", None, "CHECK"),
    seconds("every", "Pause between checks  [2s]", 2.0),
    seconds("timeout", "A check that takes longer has failed  [5s]", 5.0),
    number("ttl", "Seconds for which the entry outlives a killed process  [10]", 10, 1),
    Flag("dns", "Also write a record with this name for CoreDNS", "", "NAME"),
    Flag("dns-path", "The path in CoreDNS's etcd plugin  [/skydns]", "/skydns", "PREFIX"),
)
def register(args: Args) -> None:
    """Announces a service while its check passes, until SIGTERM or Ctrl-C.

    kvnode register services/web 10.0.0.5:80 --check http://10.0.0.5/health --dns web.example.com

    The entry is the key NAME/ADDRESS. etcd's gRPC resolver finds it as etcd:///NAME. It returns by
    itself after an outage.
    """
    name, address = positional(args, 2, "register takes a service's name and its HOST:PORT")

    async def run(client: AsyncClient) -> None:
        async with client:
            try:
                entry = client.register(
                    name, address, check=args.check, ttl=args.ttl, interval=args.every,
                    check_timeout=args.timeout, dns=args.dns, dns_path=args.dns_path)
            except UnicodeError:
                raise       # `main` explains it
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


def _run(work: Coroutine[Any, Any, None]) -> bool:
    """Runs `work`, and prints what it logs. Returns False if a signal has cancelled it."""
    async def run() -> bool:
        task = asyncio.ensure_future(work)
        for stop in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            if signal.getsignal(stop) != signal.SIG_IGN:    # as under nohup
                # A second signal must not interrupt the cleanup.
                task.get_loop().add_signal_handler(stop, lambda: task.cancelling() or task.cancel())
        with suppress(asyncio.CancelledError):
            await task
        return not task.cancelled()

    log, handler = logging.getLogger("kvnode"), logging.StreamHandler()
    level = log.level
    log.addHandler(handler)
    log.setLevel(logging.INFO)
    try:
        return asyncio.run(run())
    finally:
        log.removeHandler(handler)
        log.setLevel(level)
