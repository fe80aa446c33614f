"""The `bench` commands, which generate load and compare clusters.

Exit status: 0 done; 1 an absolute objective was missed, a response was wrong, or the run failed;
5 stopped by SIGTERM; 11 regressed; 12 inconclusive; 128 wrong flags, a bad workload, or runs that
can't be compared.

Shell completion imports this module, so the functions import kvnode.loadgen only when they run.
"""

import os
import re
import signal
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from kvnode.base.errors import ConfigError, NewerFormatError
from kvnode.base.files.file_types import is_folder
from kvnode.base.system.interrupts import interrupt
from kvnode.cli import global_flags
from kvnode.cli.fault import (
    EXIT_ARGS,
    EXIT_ERROR,
    EXIT_INCONCLUSIVE,
    EXIT_IO,
    EXIT_REGRESSED,
    Fault,
)
from kvnode.cli.flags import (
    Args,
    Flag,
    choice,
    command,
    number,
    output_path,
    positional,
    refuse_both,
    seconds,
    size,
    switch,
)
from kvnode.cli.global_flags import client_command
from kvnode.cli.output.stdio import report, write_line

if TYPE_CHECKING:
    from kvnode.loadgen.api import LoadTest
    from kvnode.loadgen.prefix_sandbox import PrefixSandbox
    from kvnode.loadgen.results import Run
    from kvnode.loadgen.target import Target

SWEEP_FIRST_RATE = 1000
_STATUSES = {"failed": EXIT_ERROR, "regressed": EXIT_REGRESSED, "inconclusive": EXIT_INCONCLUSIVE}
_FORMAT_EXTENSION = re.compile(
    r"\.(json|html?|[ct]sv|xlsx?|ods|parquet|ya?ml|toml|xml|txt|md|pdf|png|svg|hlog|gz|zst|zip)"
)
"""Other endings, as in run-0.3 or tmp.x7Kq, do not name a format."""


def _duration(names: str, help: str) -> Flag:
    return seconds(names, help, default=None, allow_zero=True)


_CLIENTS = number(
    "clients",
    "Maximum requests in flight; except in a sweep, it can be a list: 1,10,100",
    default=None,
    least=1,
)
_CLIENT_LEVELS = _CLIENTS._replace(
    parse=lambda text: sorted({_CLIENTS.parse(level) for level in text.split(",")})
)
_FIELDS = {
    "conns": number(
        "conns", "Connections, which are spread over the endpoints", default=None, least=1
    ),
    "rate": number("rate", "Requests per second; 0 is as fast as possible", default=None, least=0),
    "total": number("total", "Send this many requests, without a warm-up", default=None, least=1),
    "duration": _duration("duration", "How long each measurement lasts"),
    "warm_up": _duration("warm-up", "How long the load runs before each measurement"),
    "max_written": size("max-written", "End a measurement when it has written this much"),
    "nodes": number("kubernetes-nodes", "Nodes of the Kubernetes cluster", default=None, least=1),
    "seed": number("seed", "Seed for the choice of requests and keys", default=None, least=0),
    "count": number("key-space-size", "Number of keys", default=None, least=1),
    "key_size": size(
        "key-size", "Pad keys to this size; with their prefix, they have at least about 55 bytes"
    ),
    "value_size": size("val-size", "Size of the values"),
    "preload": switch("preload", "Write all keys first, even if nothing reads them", default=None),
    "txn_ops": number("txn-ops", "Puts per transaction", default=None, least=1),
    "limit": number("limit", "Keys per range, or per page of a list", default=None, least=0),
    "keys_only": switch("keys-only", "Read keys without their values", default=None),
    "streams": number(
        "streams", "Watch streams; this adds watchers to any workload", default=None, least=1
    ),
    "per_stream": number("watch-per-stream", "Watches per stream", default=None, least=1),
    "prev_kv": switch("prev-kv", "Watch events include the previous value", default=None),
    "compact_interval": _duration("compact-interval", "With --compact, compact this often"),
}
"""The flags that set a field of the workload."""

_OUTPUT = (
    Flag(
        "slo",
        "Objectives that set the exit status: 'p99<10ms,errors<0.1%', or 'p99<=+10%' of a baseline",
        default=None,
        repeats=True,
    ),
    output_path("save", "Save the run as JSON", metavar="FILE"),
    output_path("report", "Write a report with charts as one HTML file", metavar="FILE"),
)
_LOAD = (
    Flag(
        "target",
        "A cluster to test instead of --endpoints; NAME=@CONTEXT uses a context",
        metavar="NAME=URLS",
        repeats=True,
    ),
    number(
        "rounds",
        "Measurements of each target  [1; 3 in a comparison]",
        default=None,
        least=1,
    ),
    *_OUTPUT,
    switch("verify", "Check each response and event, and read the keys back at the end"),
    switch("keep-keys", "Leave the keys in the store, and use those that an earlier run has left"),
    switch("compact", "Allow compactions, which discard the history of the whole store"),
    Flag(
        "prefix",
        "The run creates its own key prefix below this one  [/kvnode-bench/]",
        metavar="PREFIX",
    ),
    _CLIENT_LEVELS,
    *_FIELDS.values(),
    switch("sequential-keys", "Use each key in turn"),
    switch("count-only", "Count all keys instead of reading one"),
    choice("consistency", "Linearizable (l) or serializable (s) reads", ("l", "s")),
)


@client_command("[WORKLOAD]...", *_LOAD)
def run_command(args: Args) -> int:
    """Generates load on kvnode or any etcd, and reports throughput and latency.

    # Get a short overview; it writes less than 100 MiB
    kvnode bench

    # Send 5,000 puts per second, and fail unless 99% take under 10 ms
    kvnode bench put --rate 5000 --duration 30s --slo 'p99<10ms'

    # Compare two clusters, with charts
    kvnode bench ycsb-a --target old=http://a:2379 --target new=http://b:2379 \\
        --report ab.html

    # Fail if `new` adds 10% to the median latency, doubles the p99, or has errors
    kvnode bench range --target old=http://a:2379 --target new=http://b:2379 \\
        --clients 1 --duration 0.1s --warm-up 0.02s --rounds 24 \\
        --slo 'p50<=+10%,p99<=+100%,errors<=0%'

    # Chart throughput and latency by concurrency
    kvnode bench put --clients 1,10,100,1000 --report clients.html

    A WORKLOAD is a YAML file, or put, range, txn, list, watch, lease, bulk, ycsb-a to ycsb-f or
    kubernetes. Flags override its settings. With a list in --clients, it runs with each number on
    each target. The run writes only under a prefix of its own, removes it afterwards, and stops
    before it and other runs together reach 80% of the quota.

    The first target is the baseline of the others. The exit status is 1 if the run has failed, 11
    if a target has regressed, and 12 if that is inconclusive. One failed request fails the run,
    unless --slo has another bound, such as errors<1%. -w markdown prints a comment for a pull
    request.
    """
    from kvnode.loadgen.judging.objectives import parse_objectives
    from kvnode.loadgen.results import Case
    from kvnode.loadgen.runner import default_rounds, overview, run_rounds
    from kvnode.loadgen.workload import read_workload

    targets = _targets(args)
    rounds = args.rounds or default_rounds(len(targets))
    levels = _overrides_by_level(args)
    with _checking_arguments(args):
        workloads = [
            read_workload(source, **changes) for source in args.positional for changes in levels
        ]
        workloads = workloads or overview(len(targets), rounds, levels)
        parse_objectives(args.slo or "", workloads, args.compact, has_baseline=len(targets) > 1)

    def measure(sandboxes: Sequence[PrefixSandbox], run: Run) -> None:
        run.cases = [Case(workload) for workload in workloads]
        for case in run.cases:
            run_rounds(sandboxes, case, rounds)

    return _measure(args, targets, measure)


@client_command("WORKLOAD", number("max", "The highest load to try", default=None, least=1), *_LOAD)
def sweep(args: Args) -> int:
    """Finds the highest load that meets --slo, to within 10%.

    # Find the highest rate at which 99% of the puts take under 10 ms
    kvnode bench sweep put --slo 'p99<10ms'

    # Find how many Kubernetes nodes the store can serve
    kvnode bench sweep kubernetes --slo 'p99<100ms'

    The load is the number of nodes if the workload has nodes, and otherwise the rate. The search
    starts at --kubernetes-nodes or --rate.
    """
    from kvnode.loadgen import runner
    from kvnode.loadgen.judging.objectives import parse_objectives
    from kvnode.loadgen.workload import Workload, read_workload

    example = "kvnode bench sweep put --slo 'p99<10ms'"
    (source,) = positional(args, 1, "a sweep needs exactly one workload", example)
    changes, *other_levels = _overrides_by_level(args)
    if other_levels:
        raise Fault(
            "a sweep takes only one number of --clients",
            EXIT_ARGS,
            "to measure each number, leave out `sweep`",
        )

    def workload_at(load: int) -> Workload:
        varied_field = "nodes" if given.nodes else "rate"
        return read_workload(source, **changes | {varied_field: load})

    targets = _targets(args)
    with _checking_arguments(args):
        given = read_workload(source, **changes)
        first = given.nodes or int(given.rate) or SWEEP_FIRST_RATE
        objectives = parse_objectives(
            args.slo or "", [workload_at(first)], args.compact, len(targets) > 1
        )
    absolute = [objective for objective in objectives if not objective.is_relative]
    if not absolute:
        raise Fault("a sweep needs --slo with an absolute bound", EXIT_ARGS, example)

    def measure(sandboxes: Sequence[PrefixSandbox], run: Run) -> None:
        load_max = args.max or runner.SWEEP_LOAD_MAX
        rounds = args.rounds or 1
        runner.sweep(sandboxes, workload_at, absolute, run, first, load_max, rounds)

    return _measure(args, targets, measure)


@client_command("FILE...", *_OUTPUT)
def compare(args: Args) -> int:
    """Shows saved runs side by side, with ratios to the first.

    # Compare two runs that `kvnode bench --save FILE` has saved
    kvnode bench compare before.json after.json --report change.html

    # Fail if the p99 has risen by over 10%, or the throughput is below 95%
    kvnode bench compare before.json after.json --slo 'p99<=+10%,rate>=95%'

    A target is compared with its namesake in the first run, if their workloads are equal. Two runs
    of one target each are compared whatever their names. One failed request fails the
    comparison, unless --slo has another bound, such as errors<1%.
    """
    from kvnode.loadgen import api

    if not args.positional:
        raise Fault("no runs to compare", EXIT_ARGS, "`kvnode bench --save FILE` saves one")
    with _checking_arguments(args):
        result = api.compare(*args.positional, slo=args.slo)
    return _present(args, result)


@command("WORKLOAD")
def show(args: Args) -> None:
    """Prints the file of a built-in workload, as a start for your own.

    # Copy a workload, to edit it
    kvnode bench show kubernetes > mine.yaml
    """
    from kvnode.loadgen.workload import BUILT_IN

    if len(args.positional) != 1 or args.positional[0] not in BUILT_IN:
        raise Fault(f"name one of the workloads {', '.join(BUILT_IN)}", EXIT_ARGS)
    sys.stdout.write(BUILT_IN[args.positional[0]].read_text())


bench = {"": run_command, "sweep": sweep, "compare": compare, "show": show}


@contextmanager
def _checking_arguments(args: Args) -> Iterator[None]:
    """Checks the output flags, and treats an unusable objective or file as a wrong argument."""
    from kvnode.loadgen.judging.objectives import require_objectives

    write_out = global_flags.setting(args, "write_out", "simple")
    if write_out not in ("simple", "table", "json", "markdown"):
        raise Fault("kvnode bench writes only a table, json or markdown", EXIT_ARGS)
    _check_output_files(args)
    try:
        if args.slo is not None:
            require_objectives(args.slo)
        yield
    except (ConfigError, NewerFormatError) as error:
        raise Fault(str(error), EXIT_ARGS) from None


def _check_output_files(args: Args) -> None:
    """Refuses an output that would overwrite another one, or an input."""
    from kvnode.loadgen.workload import BUILT_IN

    used = {
        _identity(name): f"the input {name}" for name in args.positional if name not in BUILT_IN
    }
    for flag, name in ("--save", args.save), ("--report", args.report):
        if name:
            if other := used.get(_identity(name)):
                raise Fault(f"{flag} {name} would overwrite {other}: name another file", EXIT_ARGS)
            used[_identity(name)] = f"{flag} {name}"
    if args.save:
        _check_output_file("--save", Path(args.save), ".json")
    if args.report:
        _check_output_file("--report", Path(args.report), ".html", ".htm")


def _identity(name: str) -> object:
    """Returns what all names of a file share, whether or not it exists yet."""
    try:
        status = os.stat(name)
    except OSError:
        return os.path.realpath(name)
    return status.st_dev, status.st_ino


def _check_output_file(flag: str, path: Path, *extensions: str) -> None:
    if is_folder(path) or not is_folder(path.parent):
        raise Fault(f"can't write {path}: name a file in a folder that exists", EXIT_IO)
    extension = path.suffix.lower()
    if extension not in extensions and _FORMAT_EXTENSION.fullmatch(extension):
        raise Fault(
            f"{flag} can't write {extension}: name the file {path.with_suffix(extensions[0])}",
            EXIT_ARGS,
            "--save writes JSON, --report writes HTML, and -w markdown prints Markdown",
        )


def _overrides_by_level(args: Args) -> list[dict[str, Any]]:
    """Returns the workload fields that the flags set, once for each number of --clients."""
    changes = {field: getattr(args, flag.name) for field, flag in _FIELDS.items()} | {
        "distribution": "sequential" if args.sequential_keys else None,
        "count_only": args.count_only or None,
        "serializable": args.consistency and args.consistency == "s",
    }
    given = {field: value for field, value in changes.items() if value is not None}
    return [given | {"clients": level} for level in args.clients] if args.clients else [given]


def _targets(args: Args) -> list[Target]:
    refuse_both(args, "target", "endpoints")
    named: dict[str, list[str]] = {}
    urls: list[str] = []
    for word in filter(None, args.target.split(",")):
        name, equals, url = word.rpartition("=")
        continues_target = bool(urls) and not equals  # the URL2 in NAME=URL1,URL2
        starts_target = bool(name) and name not in named
        if not url or not (starts_target or continues_target):
            raise Fault(
                f'invalid --target "{word}": write NAME=URL, with a new NAME for each', EXIT_ARGS
            )
        if name:
            urls = named[name] = []
        urls.append(url)
    if not named:
        return [_target(args)]
    return [_target(args, name, ",".join(urls)) for name, urls in named.items()]


def _target(args: Args, name: str = "", where: str = "") -> Target:
    from kvnode.loadgen.target import TIMEOUT_SECONDS, Target

    if where.startswith("@"):
        context = where.removeprefix("@")
        args = Args(**vars(args) | {"context": context} | global_flags.read_context(context))
    elif where:
        args = global_flags.with_endpoints(args, where)
    urls = global_flags.urls(args)
    if not name and urls:
        address = urls[0].partition("://")[2]
        name = address.rpartition("@")[2]  # without a login
    return Target(
        name,
        urls,
        global_flags.command_timeout(args, TIMEOUT_SECONDS),
        global_flags.credentials_for(args, urls),
        *global_flags.login(args),
        global_flags.setting(args, "auth_jwt_token", ""),
    )


def _measure(
    args: Args, targets: Sequence[Target], measure: Callable[[Sequence[PrefixSandbox], Run], None]
) -> int:
    """Runs `measure`, cleans up, and presents what was measured, also after an error."""
    from kvnode.loadgen.api import LoadTest
    from kvnode.loadgen.output.terminal import LiveView
    from kvnode.loadgen.prefix_sandbox import PARENT_PREFIX, PrefixSandbox
    from kvnode.loadgen.results import Run
    from kvnode.loadgen.runner import recording

    run = Run(targets={}, cases=[], objectives=args.slo or "", verified=args.verify)
    status = EXIT_ERROR
    view = LiveView()
    sandboxes = [
        PrefixSandbox(
            target,
            view,
            parent=args.prefix or PARENT_PREFIX,
            verify=args.verify,
            compact=args.compact,
            keep=args.keep_keys,
            server_metrics=True,
        )
        for target in targets
    ]
    try:
        with ExitStack() as handlers, view, recording(sandboxes, run):
            # From here on a signal only ends the load, so that it can't interrupt the clean-up.
            received = _handle_stop_signals(view.stop, handlers)
            measure(sandboxes, run)
            view.say("finishing" if args.keep_keys else "removing the keys")
        if received:
            interrupt(received[0])
    finally:
        if run.capacities or any(case.measurements for case in run.cases):
            status = _present(args, LoadTest(run))
        else:
            for text in run.leftovers:
                report(text)
    return status


def _handle_stop_signals(stop: Callable[[], None], handlers: ExitStack) -> list[int]:
    """Makes the signals call `stop`, until `handlers` is closed. The returned list gets each."""
    received: list[int] = []

    def on_signal(number: int, _frame: object) -> None:
        received.append(number)
        stop()

    kinds = [signal.SIGINT, signal.SIGTERM]
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # nohup ignores it
        kinds.append(signal.SIGHUP)
    for kind in kinds:
        before = signal.signal(kind, on_signal)
        handlers.callback(signal.signal, kind, before)
    return received


def _present(args: Args, result: LoadTest) -> int:
    from kvnode.loadgen.output.files import write_file
    from kvnode.loadgen.output.terminal import print_run

    unwritten = []
    try:
        for path, render in (args.save, result.json), (args.report, lambda: result.html().encode()):
            try:
                if path:
                    write_file(path, render())
            except OSError as error:
                unwritten.append(f"{path}: {error.strerror}")
    finally:
        write_out = global_flags.setting(args, "write_out")
        if write_out == "json":
            write_line(result.json())
        elif write_out == "markdown":
            write_line(result.markdown())
        else:
            print_run(result.assessment)
    for check in result.checks:
        if check.verdict in _STATUSES:
            report(f"{check.verdict.capitalize()}: {check}")
    if unwritten:
        raise Fault(f"can't write {'; '.join(unwritten)}", EXIT_IO)
    return _STATUSES.get(result.verdict or "", 0)
