"""The commands `render`, `exec` and `register`, for programs that know nothing of kvnode."""

import asyncio
import errno
import logging
import math
import os
import re
import signal
import sys
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NoReturn

from kvnode.base.errors import CallerError, UnavailableError
from kvnode.base.files.folders import parse_output_path
from kvnode.base.system.interrupts import interrupt
from kvnode.cli.fault import EXIT_ARGS, DiscoveryError, Fault, hint_for
from kvnode.cli.flags import Args, Flag, choice, number, output_path, positional, seconds, switch
from kvnode.cli.global_flags import (
    ask_for_missing_password,
    client_command,
    command_timeout,
    connect,
    connect_with,
    setting,
    urls,
    warn_if_unavailable,
)
from kvnode.cli.output.stdio import report, report_warnings
from kvnode.client.async_client import AsyncClient
from kvnode.client.concurrency.threads import in_thread
from kvnode.client.endpoints import parse_endpoints
from kvnode.client.messages import as_folder
from kvnode.client.recipes.key_codec import LIST_FORMS, Codec
from kvnode.client.recipes.mirror_cache import Contents, MirrorCache
from kvnode.client.recipes.shell_command import reap_orphans
from kvnode.sidecar.key_feed import KeyFeed
from kvnode.sidecar.prefixes import read_prefixes, require_keys
from kvnode.sidecar.variables import check_size, layered_variables, name_change_warnings

# A shell uses the same two statuses.
EXIT_CANNOT_RUN = 126
EXIT_NOT_FOUND = 127
STDOUT = "-"
_PREFIX_SEPARATOR = "\0"  # a prefix can contain a comma, but no argument can contain this

_ALLOW_EMPTY = switch("allow-empty", "Accept a prefix without keys, and an empty result")
_EXACT = switch("exact", "Remove the quotes and escapes that `kvnode import --exact` has written")


def _mode(text: str) -> int:
    if not re.fullmatch("(0o?)?[0-7]{1,4}", text):
        raise ValueError("must be octal digits, such as 0644")
    return int(text, 8)


@client_command(
    "[TEMPLATE] FILE [TEMPLATE FILE]...",
    Flag("prefix", "The folder of keys to read", default=None, metavar="PREFIX"),
    choice("format", "json writes the keys with their types, and needs no template", ("json",)),
    _ALLOW_EMPTY,
    _EXACT,
    choice("lists", "For --format json on etcd: the --lists of the import  [json]", LIST_FORMS),
    switch("allow-stale", "If the store is down, keep the files, warn, and exit with 0"),
    switch("follow", "Keep running, and render again after each change"),
    Flag("check", "Shell command that must accept the new contents, in {file}", metavar="CHECK"),
    Flag("reload", "Shell command to run after a file has changed", metavar="CMD"),
    seconds("timeout", "Kill a check or a reload after this long", default=30.0),
    seconds(
        "settle", "Wait until the changes have paused this long  [0s]", default=0.0, allow_zero=True
    ),
    Flag(
        "mode", "Each file's mode  [as it is, or 0600]", default=None, metavar="OCTAL", parse=_mode
    ),
)
def render(args: Args) -> None:
    """Writes the keys under a prefix as typed JSON, or through templates.

    # Keep a JSON file of settings current, and tell the program about each change
    kvnode render --format json settings.json --prefix /shop/ --follow \\
        --reload 'systemctl reload shop'

    # Try a template, and print the result
    kvnode render nginx.conf.j2 - --prefix /web/

    # Keep a file current, check each version, and reload the program
    kvnode render nginx.conf.j2 /etc/nginx/nginx.conf --prefix /web/ --follow \\
        --check 'nginx -t -c {file}' --reload 'nginx -s reload'

    With --format json, /shop/db/port with the value 5432 becomes {"db": {"port": 5432}}. Each value
    has the type that it had in its imported file.

    With `--prefix /web/`, `{{ key("db/host") }}` in a Jinja2 template becomes the value of
    /web/db/host. `key("port", 80)` has a default. A template can also call `keys("servers")`,
    `folders("sites")`, `env("ZONE")` and `hostname()`. Values are text, so write
    `{% if key("debug") | bool %}`. Templates are read at the start, and with --follow again at
    each SIGHUP.

    You can give several pairs of a template and a file. They are rendered from the same revision,
    and share one --check and one --reload, which name them {file1}, {file2} and so on. After a
    failure, all files stay as they were.
    """
    from kvnode.sidecar.rendered_files import RenderedFiles, Renderer, render_text

    sources, paths = _templates_and_files(args)
    _check_outputs(args, paths)
    _check_placeholders(args, len(paths))
    prefix = as_folder(_prefix_flag(args))
    templates: list[Renderer]
    if args.format:
        from kvnode.sidecar.typed_json import TypedJson

        templates = [TypedJson(args.exact, args.lists or "json")]
    else:
        from kvnode.sidecar.template import Template

        templates = [Template(source, args.exact) for source in sources]
    files = RenderedFiles(
        dict(zip(map(Path, paths), templates, strict=True)),
        check=args.check,
        reload=args.reload,
        seconds=args.timeout,
        mode=args.mode,
    )

    async def follow() -> None:
        _on_hangup(files.read_templates)
        async with await _outlast_outage(new_client) as client:
            feed = KeyFeed(client, prefix, args.allow_empty)
            _on_hangup(files.read_templates, feed.wake)
            await _outlast_outage(feed.open)
            await files.follow(feed, args.settle)

    async def once() -> None:
        async with await new_client() as client, KeyFeed(client, prefix, args.allow_empty) as feed:
            if paths == [STDOUT]:
                sys.stdout.buffer.write(await render_text(templates[0], feed, feed.take()))
            else:
                await files.update(feed)

    new_client = _client_factory(args)
    try:
        stopped_by = _run(follow() if args.follow else once())
    except UnavailableError as outage:
        if not args.allow_stale:
            raise
        with _printing_the_log():
            return files.keep(outage, args.allow_empty)
    if stopped_by and not args.follow:
        interrupt(stopped_by)


def _templates_and_files(args: Args) -> tuple[list[str], list[str]]:
    if args.format:
        [file] = positional(
            args, 1, "render --format json takes the file to write, and no template"
        )
        return [], [parse_output_path(file)]
    if args.lists:
        raise Fault("--lists needs --format json, because a template sees only keys", EXIT_ARGS)
    templates = args.positional[::2]
    files = list(map(parse_output_path, args.positional[1::2]))
    if not files or len(templates) != len(files):
        raise Fault(
            "render takes a template and the file to write, or several such pairs",
            EXIT_ARGS,
            "the file - prints the result, and --format json FILE needs no template",
        )
    read = set(map(os.path.realpath, templates))
    written = set(map(os.path.realpath, files))
    if len(written) < len(files) or read & written:
        raise Fault("the templates and their results must all be different files", EXIT_ARGS)
    return templates, files


def _check_outputs(args: Args, files: list[str]) -> None:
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
            "- prints one result once, so it excludes other files, --follow, --check, "
            "--reload, --mode and --allow-stale",
            EXIT_ARGS,
        )


def _check_placeholders(args: Args, file_count: int) -> None:
    from kvnode.sidecar.rendered_files import PLACEHOLDER

    known = [f"{{file{number}}}" for number in range(1, file_count + 1)]
    if file_count == 1:
        known.insert(0, "{file}")
    for placeholder in PLACEHOLDER.finditer(f"{args.check} {args.reload}"):
        if placeholder[0] not in known:
            raise Fault(
                f"{placeholder[0]} does not name one file; use {' or '.join(known)}", EXIT_ARGS
            )
    if args.check and not PLACEHOLDER.search(args.check):
        raise Fault(
            f"--check lacks {known[0]}, so it would not see the new contents",
            EXIT_ARGS,
            f"it runs before the file is replaced: --check 'nginx -t -c {known[0]}'",
        )


def _client_factory(args: Args) -> Callable[[], Awaitable[AsyncClient]]:
    """Returns a function that creates the client, and can be tried again.

    With --discovery-srv, creating it asks DNS, which may be slow or down. So it runs on a thread,
    and the event loop still handles signals.
    """
    ask_for_missing_password(args)
    return lambda: in_thread(lambda: connect_with(AsyncClient, args))


async def _outlast_outage[T](attempt: Callable[[], Awaitable[T]]) -> T:
    """Repeats `attempt` until an outage ends. A refusal, such as a wrong password, is raised."""
    last_error = ""
    while True:
        try:
            return await attempt()
        except UnavailableError as error:
            if last_error != str(error):
                last_error = str(error)
                report(f"waiting for the store: {last_error}", hint_for(error))
            await asyncio.sleep(1)


@client_command(
    "-- COMMAND...",
    Flag(
        "prefix",
        "A folder of keys to read; if repeated, a later one wins",
        default=None,
        metavar="PREFIX",
        repeats=True,
        separator=_PREFIX_SEPARATOR,
    ),
    _ALLOW_EMPTY,
    _EXACT,
    output_path(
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
    switch("keep-names", "Keep the spelling of names, as in TF_VAR_region; only / becomes _"),
)
def exec_command(args: Args) -> None:
    """Runs a program with the keys under a prefix as environment variables.

    # See which variables a program would get
    kvnode exec --prefix /shop/ -- env

    # Put a service's own settings over the shared ones
    kvnode exec --prefix /shared/ --prefix /shop/ -- ./server

    # Start a server, with the last known keys if the store is down
    kvnode exec --prefix /shop/ --cache shop.cache -- ./server --port 80

    The key /shop/db/host becomes DB_HOST. The program replaces this process, so it gets its signals
    and sets its exit status. All prefixes are read at the same revision.
    """
    if not args.positional or args.dash != 0:  # without --, its flags would be taken for ours
        raise Fault("exec takes the command to run, after --", EXIT_ARGS)
    prefixes = [as_folder(text) for text in _prefix_flag(args).split(_PREFIX_SEPARATOR.encode())]
    if len(prefixes) > 1 and not all(prefixes):
        raise Fault("one of the prefixes is empty", EXIT_ARGS, "is a variable of the shell unset?")
    cache = _maybe_cache(args, prefixes)
    with _printing_the_log():
        try:
            with connect(args, only=_discovered_urls(args)) as client:
                contents = read_prefixes(client, prefixes)
        except UnavailableError as outage:
            if cache is None:
                raise
            variables = _environment(args, prefixes, cache.fall_back(outage))
        else:
            variables = _environment(args, prefixes, contents)
            if cache:  # only usable keys are saved, so a bad one can't stop a start in an outage
                cache.save(contents)
    _become(args.positional, variables)


def _discovered_urls(args: Args) -> str:
    """Returns what --discovery-srv finds, or "" without that flag. Errors: UnavailableError.

    Only an explicit --command-timeout limits the lookup. With the default, a name server that needs
    6 s would count as an outage, and each start would use the old keys of --cache.
    """
    if not setting(args, "discovery_srv"):
        return ""
    timeout = command_timeout(args, default=math.inf)
    try:
        return ",".join(asyncio.run(asyncio.wait_for(in_thread(lambda: urls(args)), timeout)))
    except TimeoutError:
        raise DiscoveryError(f"--discovery-srv got no answer within {timeout:g} s") from None


def _maybe_cache(args: Args, prefixes: list[bytes]) -> MirrorCache | None:
    """Returns the file of --cache. It must be usable while DNS is down too."""
    if not args.cache:
        return None
    if domain := setting(args, "discovery_srv"):
        cluster = [f"SRV {domain} {setting(args, 'discovery_srv_name', '')}".rstrip()]
    else:
        try:
            cluster = [endpoint.authority for endpoint in parse_endpoints(urls(args))]
        except CallerError as error:
            raise Fault(str(error), EXIT_ARGS) from None
    return MirrorCache(args.cache, b",".join(prefixes), cluster)


def _environment(args: Args, prefixes: list[bytes], contents: Contents) -> dict[bytes, bytes]:
    """Returns all variables of the program. Errors: CallerError if the keys are not usable."""
    if not args.allow_empty:
        require_keys(prefixes, contents)
    kvs = sorted(contents.kvs, key=lambda kv: kv.key)
    layers = [Codec(prefix, args.exact) for prefix in prefixes]
    from_keys = layered_variables(layers, kvs, args.allow.split(","), args.keep_names)
    variables = dict(os.environb) | from_keys
    check_size(args.positional, variables)
    if not args.keep_names:
        report_warnings(name_change_warnings(prefixes, (kv.key for kv in kvs)))
    if any(
        codec.seems_to_lack_exact([kv for kv in kvs if kv.key.startswith(codec.prefix)])
        for codec in layers
    ):
        report(
            "Warning: values are JSON, so texts keep their quotes",
            "after an exact import, add --exact",
        )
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
        "Health check: a URL that must answer with 2xx, or a shell command",
        default=None,
        metavar="CHECK",
    ),
    seconds("every", "Interval between health checks", default=2.0),
    seconds("timeout", "Timeout of each health check", default=5.0),
    number(
        "ttl",
        "TTL: the seconds until the entry expires if this process is killed",
        default=10,
        least=1,
    ),
    Flag("dns", "Also write a record with this name for CoreDNS", metavar="NAME"),
    Flag(
        "dns-path",
        "The path in CoreDNS's etcd plugin",
        default="/skydns",
        metavar="PREFIX",
    ),
)
def register(args: Args) -> None:
    """Registers a service while its health check passes, until SIGTERM or Ctrl-C.

    # List this server under services/web while it is healthy
    kvnode register services/web 10.0.0.5:80 --check http://10.0.0.5/health

    The entry is the key NAME/ADDRESS. etcd's gRPC resolver finds it as etcd:///NAME. After an
    outage, the entry is recreated automatically.
    """
    name, address = positional(args, 2, "register takes a service's name and its HOST:PORT")
    new_client = _client_factory(args)

    async def run() -> None:
        # This handler does nothing. SIG_IGN would be inherited by the commands of --check.
        _on_hangup()
        async with await _outlast_outage(new_client) as client:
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

    _run(run())


def _prefix_flag(args: Args) -> bytes:
    if args.prefix is None:
        raise Fault("--prefix is missing", EXIT_ARGS, '--prefix "" means all keys')
    return os.fsencode(args.prefix)


def _on_hangup(*actions: Callable[[], None]) -> None:
    """Service managers send SIGHUP for a reload, so it must not stop a long-running command."""

    def act() -> None:
        for action in actions:
            action()

    asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, act)


def _run(work: Coroutine[Any, Any, None]) -> int | None:
    """Runs `work`, and prints what it logs. Returns the signal that has cancelled it, if any."""

    async def run() -> int | None:
        task = asyncio.ensure_future(work)
        received: list[int] = []

        def cancel_once(number: int) -> None:
            received.append(number)
            if not task.cancelling():  # a second signal must not interrupt the cleanup
                task.cancel()

        for stop in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            if signal.getsignal(stop) != signal.SIG_IGN:  # nohup ignores SIGHUP
                task.get_loop().add_signal_handler(stop, cancel_once, stop)
        if sys.platform == "linux":
            task.get_loop().add_signal_handler(signal.SIGCHLD, reap_orphans)
        with suppress(asyncio.CancelledError):
            await task
        return received[0] if task.cancelled() else None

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
