"""etcdctl's `endpoint` commands, and our own `status`. They query each member."""

import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, NamedTuple

from kvnode.base.codes import Code
from kvnode.base.errors import KvnodeError, RequestError, command_line_text
from kvnode.base.text.sizes import format_size
from kvnode.base.text.times import format_time, from_ms
from kvnode.cli.fault import EXIT_ERROR, Fault, hint_for
from kvnode.cli.flags import Args, number, switch
from kvnode.cli.global_flags import (
    ask_for_missing_password,
    client_command,
    command_timeout,
    connect,
    endpoints,
    output,
)
from kvnode.cli.output import formats
from kvnode.cli.output.responses import Output
from kvnode.cli.output.stdio import report, write_line
from kvnode.cli.output.tables import row_lines
from kvnode.cli.output.units import duration, human_bytes
from kvnode.client.client import Client
from kvnode.client.results import StatusResult

CLUSTER = switch("cluster", "Use all endpoints from the cluster's member list")

Columns = dict[str, Callable[[Any], object]]
"""Maps each heading to a function that reads its cell from a response."""

_Call = Callable[[Client], Any]


class _HealthRow(NamedTuple):
    """A row of `endpoint health`. The names of its fields are the headings."""

    endpoint: str
    health: bool
    took: str
    error: str


def _unused_share(status: StatusResult) -> str:
    if not status.db_size:
        return "0%"
    return f"{100 - status.db_size_in_use * 100 // status.db_size}%"


_STATUS_COLUMNS: Columns = {
    "ID": lambda status: f"{status.header.member_id:x}",
    "version": lambda status: status.version,
    "storage version": lambda status: status.storage_version,
    "db size": lambda status: human_bytes(status.db_size),
    "in use": lambda status: human_bytes(status.db_size_in_use),
    "percentage not in use": _unused_share,
    "quota": lambda status: human_bytes(status.db_size_quota),
    "is leader": lambda status: status.leader == status.header.member_id,
    "is learner": lambda status: status.is_learner,
    "raft term": lambda status: status.raft_term,
    "raft index": lambda status: status.raft_index,
    "raft applied index": lambda status: status.raft_applied_index,
    "errors": lambda status: ", ".join(status.errors),
    "downgrade target version": lambda status: getattr(status.downgrade_info, "target_version", ""),
    "downgrade enabled": lambda status: getattr(status.downgrade_info, "enabled", False),
}
_HASH_COLUMNS: Columns = {
    "hash": lambda result: result.hash,
    "hash revision": lambda result: result.hash_revision,
}


def _role(status: StatusResult) -> str:
    if status.leader == status.header.member_id:
        return "leader"
    return "learner" if status.is_learner else "follower"


def _history(status: StatusResult) -> str:
    if not status.oldest_revision:
        return ""
    text = f"since revision {status.oldest_revision}"
    if status.oldest_time_ms:
        text += f", {format_time(from_ms(status.oldest_time_ms))}"
    return text


def _quota(status: StatusResult) -> str:
    """It is empty if there is no quota, or if an old etcd does not report it."""
    return format_size(status.db_size_quota) if status.db_size_quota > 0 else ""


_OVERVIEW_COLUMNS: Columns = {
    "ID": _STATUS_COLUMNS["ID"],
    "role": _role,
    "revision": lambda status: status.header.revision,
    "history": _history,
    "db size": lambda status: format_size(status.db_size),
    "in use": lambda status: format_size(status.db_size_in_use),
    "quota": _quota,
    "errors": _STATUS_COLUMNS["errors"],
}


@client_command("", CLUSTER)
def status(args: Args) -> int:
    """Prints the status of each endpoint, with etcdctl's columns.

    # Show all members in a table with headings
    kvnode endpoint status --cluster -w table

    Without -w table the columns have no headings, as in etcdctl. `kvnode status` is easier to read.
    """
    error = _show_each(args, "status", "Status", Client.status, _STATUS_COLUMNS)
    return EXIT_ERROR if error else 0


@client_command("", CLUSTER)
def overview(args: Args) -> int:
    """Prints each member's role and size, and how far back its history goes.

    # Look at the member that you connect to
    kvnode status

    # Compare all members, and see which one leads
    kvnode status --cluster

    The revision counts the changes of the store. "history" is the oldest point that you can still
    read or roll back to. "db size" is the size of the database, and "in use" is the part that holds
    data. "quota" is the limit at which the store refuses writes.

    `kvnode endpoint status` prints etcdctl's columns instead.
    """
    out = output(args, unsupported=["protobuf"])
    responses, error = _ask_each(args, "status", lambda client: client.status(history=True))
    if out.name == "simple":
        for url, response in responses:
            write_line(url)
            for name, cell in _OVERVIEW_COLUMNS.items():
                if text := cell(response):
                    write_line(f"  {name:9} {text}")
    else:
        _show(out, "Status", responses, _OVERVIEW_COLUMNS)
    return EXIT_ERROR if error else 0


@client_command("", CLUSTER)
def health(args: Args) -> None:
    """Checks that each endpoint can reach a quorum, and that no alarm is active.

    # Exit with 1 unless all members are healthy
    kvnode endpoint health --cluster
    """
    out = output(args, unsupported=["protobuf"])
    ask_for_missing_password(args)
    urls = all_endpoints(args)
    with ThreadPoolExecutor(len(urls)) as pool:
        results = pool.map(lambda url: _check_health(args, url), urls)
        rows, hints, cluster_ids = zip(*results, strict=True)
    _warn_of_different_clusters(zip(urls, cluster_ids, strict=True))
    if out.name == "json":
        objects = [
            {name: cell for name, cell in row._asdict().items() if cell != ""} for row in rows
        ]
        formats.print_json(objects)
    elif out.name == "table":
        write_line(*row_lines(out, _HealthRow._fields, rows))
    else:
        for url, ok, took, error in rows:
            if out.name == "fields":
                formats.fields(Endpoint=formats.quote(url), Health=ok, Took=took, Error=error)
                write_line("")
            elif ok:
                write_line(f"{url} is healthy: successfully committed proposal: took = {took}")
            else:
                report(f"{url} is unhealthy: failed to commit proposal: {error}")
    if any(row.error for row in rows):
        distinct_hints = dict.fromkeys(filter(None, hints))
        raise Fault("unhealthy cluster", hint="\nHint: ".join(distinct_hints))


def _check_health(args: Args, url: str) -> tuple[_HealthRow, str, int]:
    """Returns a row, a hint, and the endpoint's cluster ID or 0."""
    cluster_id = 0
    started = time.monotonic()
    try:
        with connect(args, url) as client:
            with suppress(RequestError):  # A member responds to this even without a quorum.
                cluster_id = client.member_list(serializable=True).header.cluster_id
            try:
                client.get("health")
            except RequestError as error:
                # A denied read has still been confirmed by a quorum.
                if error.code is not Code.PERMISSION_DENIED:
                    raise
            took = duration(time.monotonic() - started)
            alarms = "".join(f"{alarm.alarm} " for alarm in client.alarms().alarms)
    except KvnodeError as error:
        took = duration(time.monotonic() - started)
        row = _HealthRow(url, health=False, took=took, error=command_line_text(error))
        return row, hint_for(error), cluster_id
    problem = f"Active Alarm(s): {alarms}" if alarms else ""
    return _HealthRow(url, health=not alarms, took=took, error=problem), "", cluster_id


def _warn_of_different_clusters(cluster_ids: Iterable[tuple[str, int]]) -> None:
    """Takes each endpoint with its cluster ID, which is 0 if it is unknown."""
    clusters: dict[int, list[str]] = {}
    for url, cluster_id in cluster_ids:
        if cluster_id:
            clusters.setdefault(cluster_id, []).append(url)
    if len(clusters) > 1:
        listed = ", ".join(f"{id:x} ({', '.join(urls)})" for id, urls in clusters.items())
        report(
            f"Warning: the endpoints belong to different clusters: {listed}",
            "find out which one has your data before you replace a member: see "
            "docs/guides/troubleshooting.md#a-member-belongs-to-another-cluster",
        )


@client_command("", number("rev", "Maximum revision to hash  [the latest]"), CLUSTER)
def hashkv(args: Args) -> None:
    """Prints the hash of the key-value history of each endpoint's member.

    # Compare the members; at the same revision, their hashes must be equal
    kvnode endpoint hashkv --cluster -w table
    """
    timeout = command_timeout(args, None)
    error = _show_each(
        args,
        "hash",
        "HashKV",
        lambda client: client.hash_kv(args.rev, timeout=timeout),
        _HASH_COLUMNS,
    )
    if error:
        raise Fault(error)


endpoint = {"status": status, "health": health, "hashkv": hashkv}


def _show_each(args: Args, what: str, json_key: str, call: _Call, columns: Columns) -> str:
    """Calls each endpoint, and prints the responses and errors. Returns the last error, or ""."""
    out = output(args, unsupported=["protobuf"])
    responses, last_error = _ask_each(args, what, call)
    _show(out, json_key, responses, columns)
    return last_error


def _ask_each(args: Args, what: str, call: _Call) -> tuple[list[tuple[str, Any]], str]:
    """Returns each endpoint that responds with its response, and the last error or ""."""
    responses = []
    last_error = ""
    for url in all_endpoints(args):
        try:
            with connect(args, url) as client:
                responses.append((url, call(client)))
        except KvnodeError as error:
            last_error = command_line_text(error) or repr(error)
            report(f"Failed to get the {what} of endpoint {url} ({last_error})", hint_for(error))
    _warn_of_different_clusters((url, response.header.cluster_id) for url, response in responses)
    return responses, last_error


def _show(out: Output, json_key: str, responses: list[tuple[str, Any]], columns: Columns) -> None:
    if out.name == "json":
        objects = [
            {"Endpoint": url, json_key: formats.plain(response)} for url, response in responses
        ]
        formats.print_json(objects or None)  # etcdctl prints null for an empty list
    elif out.name == "fields":
        for url, response in responses:
            formats.show_endpoint(url, response, out.hex)
    else:
        rows = [[url, *(cell(result) for cell in columns.values())] for url, result in responses]
        for line in row_lines(out, ["endpoint", *columns], rows):
            write_line(line)


def all_endpoints(args: Args) -> list[str]:
    """Returns the configured endpoints or, with --cluster, those that the members advertise."""
    if not args.cluster:
        return endpoints(args)
    try:
        with connect(args) as client:
            response = client.member_list()
            connected = client.endpoint
    except KvnodeError as error:
        raise Fault(
            f"failed to fetch endpoints from etcd cluster member list: {command_line_text(error)}",
            hint=hint_for(error),
        ) from None
    urls: list[str] = []
    for member in response.members:
        if not connected.startswith("tcp:"):
            urls += member.client_urls
        elif member.zmq_urls:
            urls += member.zmq_urls
        elif response.header.member_id == member.id:
            # It advertises no native URL because it listens on loopback, on this machine.
            urls.append(connected)
        elif member.name:
            raise Fault(
                f"member {member.name} has no native URL",
                hint="use http:// or https:// endpoints, or set its --listen-zmq-urls to an "
                "address that other machines can reach",
            )
        else:
            report(f"Warning: member {member.id:x} is left out: it has not started yet")
    if not urls:
        raise Fault("no member of the cluster has a native URL", hint="set --listen-zmq-urls")
    return urls
