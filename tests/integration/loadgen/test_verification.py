"""`--verify` catches wrong responses to each operation. Correct servers pass the same load."""

import itertools
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from kvnode import Client
from kvnode.base.errors import CallerError, RequestError
from kvnode.loadgen.prefix_sandbox import PrefixSandbox
from kvnode.loadgen.quota import RESERVATION_TAG
from kvnode.loadgen.sending.requests import KINDS, LEASE_SECONDS
from kvnode.loadgen.target import Target
from kvnode.loadgen.workload import Workload, build_workload, read_workload
from kvnode.proto import rpc_pb2
from tests.integration.loadgen.loads import ETCD, errors, load, needs_etcd, url
from tests.integration.loadgen.lying_proxy import lying_proxy
from tests.support.servers.etcd import Etcd
from tests.support.servers.node import Node

Edit = Callable[[Any], object]
OPERATIONS: dict[str, dict[str, Any]] = {kind: {"kind": kind} for kind in KINDS} | {
    "batch": {"kind": "batch", "txn_ops": 3},
    "list": {"kind": "list", "limit": 2},
    "scan": {"kind": "range", "limit": 5},
    "insert": {"kind": "put", "distribution": "new"},
    "compact": {"kind": "compact", "every": 0.01},
}


def workload(names: str, **fields: Any) -> Workload:
    return build_workload(
        {
            "total": 40,
            "clients": 1,
            "conns": 1,
            "keys": {"a": {"count": 3, "leases": 1, "preload": True}},
            "operations": {name: OPERATIONS[name] for name in names.split() if name != "watch"},
            "watchers": [{"prev_kv": True}] if "watch" in names else [],
            **fields,
        }
    )


def corrupt_values(records: Any) -> None:
    for record in records:
        record.value = record.value[:-1] + bytes([record.value[-1] ^ 1])


def shift(messages: Any, field: str, by: int | bytes) -> None:
    for message in messages:
        setattr(message, field, getattr(message, field) + by)


def ignore_comparison(request: Any) -> None:
    request.ClearField("compare")


def ignore_creation_only(request: Any) -> None:
    if request.compare and not request.compare[0].mod_revision:
        ignore_comparison(request)


def ignore_updates_only(request: Any) -> None:
    if request.compare and request.compare[0].mod_revision:
        ignore_comparison(request)


def skip_second_version(response: Any) -> None:
    for event in [event for event in response.events if event.kv.version == 2][:1]:
        response.events.remove(event)


def drop_previous(response: Any) -> None:
    for event in response.events:
        event.ClearField("prev_kv")


def notify_early(response: Any) -> None:
    if any(event.kv.version == 2 for event in response.events):
        response.CopyFrom(rpc_pb2.WatchResponse(header={"revision": 10**9}, watch_id=-1))


def cancel(**fields: Any) -> Edit:
    def lie(response: Any) -> None:
        if response.events:
            response.CopyFrom(
                rpc_pb2.WatchResponse(watch_id=response.watch_id, canceled=True, **fields)
            )

    return lie


def replay(same: Callable[[Any], object]) -> Edit:
    """Answers like a cache, but with a current revision in the header."""
    first: dict[object, Any] = {}

    def lie(response: Any) -> None:
        revision = response.header.revision
        response.CopyFrom(
            rpc_pb2.RangeResponse.FromString(
                first.setdefault(same(response), response.SerializeToString())
            )
        )
        response.header.revision = revision

    return lie


def first_key(response: Any) -> object:
    return response.kvs[0].key if response.kvs else object()


def replay_event_value() -> Edit:
    first: dict[bytes, bytes] = {}

    def lie(response: Any) -> None:
        for event in response.events:
            event.kv.value = first.setdefault(event.kv.key, event.kv.value)

    return lie


def lose_one_put() -> Edit:
    """The key is written again later, so its last value is right."""
    numbers = itertools.count()
    return lambda request: setattr(request, "key", b"elsewhere") if not next(numbers) else None


def ignore_last_put(request: Any) -> None:
    if len(request.success) == 3:
        request.success[2].request_put.key = b"elsewhere"


def backdate(response: Any) -> None:
    shift(response.kvs, "mod_revision", -1)
    shift(response.kvs, "create_revision", -1)


def find_nothing(response: Any) -> None:
    response.CopyFrom(rpc_pb2.RangeResponse(header=response.header))


def notify_late(response: Any) -> None:
    if response.watch_id == -1:
        response.header.revision -= 1


def split_revisions(response: Any) -> Iterator[Any]:
    while len(response.events) > 1:
        yield rpc_pb2.WatchResponse(
            header=response.header, watch_id=response.watch_id, events=[response.events.pop(0)]
        )


def step_back() -> Edit:
    """Each read by itself is possible, because other clients may write."""
    steps = itertools.cycle([1, 0])
    return lambda response: response.kvs and shift([response.header], "revision", next(steps))


def resume_too_late(response: Any) -> None:
    if response.watch_id == 2:
        del response.events[:1]


def ignore_revocation(request: Any) -> Any:
    """Spares the run's claims on the quota. They would leave no room for the next tests."""
    is_reservation = request.ID >> 32 == RESERVATION_TAG
    return None if is_reservation else rpc_pb2.LeaseRevokeResponse()


class Lie(NamedTuple):
    operations: str
    method: str
    complaint: str
    response: Edit = lambda _: None
    request: Edit | None = None


FALSE_COMPARISON = "a comparison succeeded although it was false"
OLD_READ = "a read is older than an earlier response"
BAD_COUNT = "the number of keys does not match the count"
BAD_VALUE = "a value was never written to its key"
BAD_EVENTS = "events are missing, repeated or changed"
STALE = "a value is stale"
LIES = {
    "put-old-revision": Lie(
        "put",
        "Put",
        "a write is not newer than an earlier response",
        lambda r: setattr(r.header, "revision", 2),
    ),
    "put-lost": Lie(
        "put",
        "Put",
        "a key's version or create revision does not match its writes",
        request=lose_one_put(),
    ),
    "put-without-lease": Lie(
        "put", "Put", "a key has the wrong lease", request=lambda r: r.ClearField("lease")
    ),
    "insert-lost": Lie("insert", "Put", "a key is missing", request=lose_one_put()),
    "batch-in-part": Lie("batch", "Txn", STALE, request=ignore_last_put),
    "batch-short": Lie(
        "batch",
        "Txn",
        "a transaction's results do not match its operations",
        lambda r: r.responses.pop(),
    ),
    "swap-ignores-comparison": Lie("swap", "Txn", FALSE_COMPARISON, request=ignore_comparison),
    "swap-overwrites": Lie("swap", "Txn", FALSE_COMPARISON, request=ignore_creation_only),
    "swap-ignores-revision": Lie("swap", "Txn", FALSE_COMPARISON, request=ignore_updates_only),
    "swap-never-succeeds": Lie(
        "swap",
        "Txn",
        "a comparison failed although it was true",
        request=lambda r: shift(r.compare, "mod_revision", 10**9),
    ),
    "swap-claims-success": Lie(
        "swap",
        "Txn",
        "a transaction's results do not match its operations",
        lambda r: setattr(r, "succeeded", True),
    ),
    "delete-ignores-comparison": Lie("delete", "Txn", FALSE_COMPARISON, request=ignore_comparison),
    "delete-ignored": Lie(
        "delete",
        "Txn",
        "a delete reports the wrong number of keys",
        request=lambda r: shift([r.success[0].request_delete_range], "key", b"?"),
    ),
    "read-modify-write-stale": Lie("read-modify-write", "Range", STALE, replay(first_key)),
    "range-corrupt": Lie("range", "Range", BAD_VALUE, lambda r: corrupt_values(r.kvs)),
    "range-stale": Lie("put range", "Range", STALE, replay(first_key)),
    "range-older": Lie("range", "Range", STALE, backdate),
    "range-missing": Lie("range", "Range", "a key is missing", find_nothing),
    "scan-older": Lie("scan", "Range", STALE, backdate),
    "scan-missing": Lie("scan", "Range", "a key is missing", find_nothing),
    "list-stale": Lie("put list", "Range", STALE, replay(first_key)),
    "list-with-deleted-keys": Lie(
        "delete list", "Range", STALE, replay(lambda r: r.count > 0 or object())
    ),
    "list-old-revision": Lie(
        "list", "Range", OLD_READ, lambda r: shift([r.header], "revision", -1)
    ),
    "list-reversed": Lie("list", "Range", "keys are out of order", lambda r: r.kvs.reverse()),
    "list-skips-a-key": Lie("list", "Range", BAD_COUNT, lambda r: r.more and r.kvs.pop(0)),
    "list-ends-early": Lie("list", "Range", BAD_COUNT, lambda r: r.ClearField("more")),
    "count-stale": Lie(
        "insert count",
        "Range",
        "a key is missing",
        replay(lambda r: (not r.kvs and r.count > 0) or object()),
    ),
    "count-too-high": Lie(
        "count",
        "Range",
        "there are too many keys",
        lambda r: r.count and not r.kvs and shift([r], "count", 1),
    ),
    "keep-alive-ended": Lie(
        "keep-alive", "LeaseKeepAlive", "a lease ended early", lambda r: r.ClearField("TTL")
    ),
    "keep-alive-other-lease": Lie(
        "keep-alive",
        "LeaseKeepAlive",
        "a renewal has the wrong ID or time",
        lambda r: shift([r], "ID", 1),
    ),
    "grant-short": Lie(
        "grant",
        "LeaseGrant",
        "a new lease has no ID, or too little time",
        lambda r: setattr(r, "TTL", 1),
    ),
    "grant-ignored": Lie(
        "grant",
        "LeaseGrant",
        "a lease that was granted does not exist",
        request=lambda r: None if r.ID else rpc_pb2.LeaseGrantResponse(ID=7, TTL=r.TTL),
    ),
    "revoke-ignored": Lie(
        "grant", "LeaseRevoke", "a lease that was revoked still exists", request=ignore_revocation
    ),
    "compact-ignored": Lie(
        "put compact",
        "Compact",
        "a compacted revision can still be read",
        request=lambda _: rpc_pb2.CompactionResponse(),
    ),
    "watch-canceled": Lie("put watch", "Watch", "a watch was canceled without a reason", cancel()),
    "watch-corrupt": Lie(
        "put watch", "Watch", BAD_VALUE, lambda r: corrupt_values(e.kv for e in r.events)
    ),
    "watch-stale": Lie("put watch", "Watch", BAD_EVENTS, replay_event_value()),
    "watch-bad-previous": Lie(
        "put watch",
        "Watch",
        "an event has the wrong previous value",
        lambda r: corrupt_values(e.prev_kv for e in r.events),
    ),
    "watch-no-previous": Lie(
        "put watch", "Watch", "an event lacks its previous value", drop_previous
    ),
    "watch-repeats": Lie(
        "put watch", "Watch", BAD_EVENTS, lambda r: r.events.extend(r.events[-1:])
    ),
    "watch-early-progress": Lie(
        "put watch", "Watch", "a progress notification came before its events", notify_early
    ),
    "range-steps-back": Lie("range", "Range", OLD_READ, step_back()),
    "watch-late-progress": Lie(
        "put watch",
        "Watch",
        "a progress notification is behind what its watch has seen",
        notify_late,
    ),
    "watch-splits": Lie(
        "batch watch",
        "Watch",
        "a revision's events are split over several responses",
        split_revisions,
    ),
    "watch-resumes-late": Lie("batch watch", "Watch", BAD_EVENTS, resume_too_late),
    "watch-skips": Lie("put watch", "Watch", BAD_EVENTS, skip_second_version),
}
QUICK = ("swap-ignores-comparison", "list-stale", "watch-canceled")


def test_each_kind_has_a_lie() -> None:
    assert {name for lie in LIES.values() for name in lie.operations.split()} >= {*KINDS, "watch"}


@pytest.mark.parametrize(
    "name",
    [
        name if name in QUICK else pytest.param(name, marks=pytest.mark.slow(seconds=3))
        for name in LIES
    ],
)
def test_verification_catches_a_lie(node: Node, name: str) -> None:
    """The wrong responses begin after the keys are loaded."""
    lie, lying = LIES[name], []
    with (
        lying_proxy(
            node.address,
            lie.method,
            lambda response: lying and lie.response(response),
            lie.request and (lambda request: lie.request(request) if lying else None),
        ) as proxy,
        PrefixSandbox(Target("test", [proxy], 60), verify=True, compact=True) as sandbox,
    ):
        sandbox.prepare(small := workload(lie.operations))
        lying.append(True)
        measurement = sandbox.run(small)
        lying.clear()
    assert f"wrong: {lie.complaint}" in errors(measurement) and measurement.is_wrong


@pytest.mark.slow(seconds=10)
def test_verification_catches_a_renewal_that_was_not_executed(node: Node) -> None:
    def pretend(request: Any) -> Any:
        return rpc_pb2.LeaseKeepAliveResponse(ID=request.ID, TTL=LEASE_SECONDS)

    with lying_proxy(node.address, "LeaseKeepAlive", intercept=pretend) as proxy:
        measurement = load(proxy, workload("keep-alive", rate=8))
    assert errors(measurement) == {"wrong: a renewal did not extend its lease"}


@pytest.mark.slow(seconds=10)
def test_verification_catches_two_swaps_of_one_revision(node: Node) -> None:
    """Only two requests are probes, so the other findings come from the races themselves."""
    seen = set()

    def race(request: Any) -> None:
        for compare in request.compare[:1]:
            if compare.mod_revision in seen:
                ignore_comparison(request)
            seen.add(compare.mod_revision)

    with lying_proxy(node.address, "Txn", intercept=race) as proxy:
        measurement = load(proxy, read_workload("txn", count=1, clients=8, total=50))
    assert measurement.operations["txn"].errors[f"wrong: {FALSE_COMPARISON}"] > 2


def test_an_event_may_lack_a_previous_value_that_was_compacted(node: Node, client: Client) -> None:
    """Servers read that value when they send the event, and any client may compact before."""

    def compact(response: Any) -> None:
        if response.events:
            with suppress(RequestError):  # the last events come again
                client.compact(response.events[-1].kv.mod_revision)
            drop_previous(response)

    with lying_proxy(node.address, "Watch", compact) as proxy:
        assert not errors(load(proxy, workload("put watch", total=3)))


@pytest.mark.slow(seconds=5)
def test_a_lie_while_loading_the_keys_is_not_retried(node: Node) -> None:
    numbers = itertools.count()
    with (
        lying_proxy(node.address, "Txn", lambda r: next(numbers) or r.responses.pop()) as proxy,
        pytest.raises(CallerError, match="wrong: "),
    ):
        load(proxy, read_workload("range", count=300, total=1))


@pytest.mark.slow(seconds=5)
@pytest.mark.parametrize("why", [{"cancel_reason": "bored"}, {"compact_revision": 10**9}])
def test_a_watch_that_ends_early_fails_the_run(
    bench: Callable[..., str], node: Node, why: dict[str, Any]
) -> None:
    with lying_proxy(node.address, "Watch", cancel(**why)) as proxy:
        said = bench(
            f"put --key-space-size 3 --total 9 --streams 1 --verify --endpoints {proxy}", 1
        )
    assert "could not be checked" in said and "correct" not in said


@pytest.mark.smoke
@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("way", ["grpc", "native", ETCD])
def test_a_correct_server_passes_all_kinds_at_once(node: Node, tmp_path: Path, way: str) -> None:
    """The operations race for a few keys, of which some are too new to be tracked."""

    def check(server: Node | Etcd) -> None:
        mix = (
            OPERATIONS
            | {
                f"{name}-{distribution}": OPERATIONS[name] | {"distribution": distribution}
                for name in ("batch", "swap", "delete", "range")
                for distribution in ("new", "latest")
            }
            | {
                f"local-{name}": OPERATIONS[name] | {"serializable": True}
                for name in ("range", "list", "count")
            }
        )
        del mix["compact"]  # it would end lists and watches
        steady = {
            name: operation
            for name, operation in mix.items()
            if "-" not in name and name != "insert"
        }
        for operations, size in ((steady, 20), (mix, [0, 20])):
            assert not errors(
                load(
                    url(server, way),
                    workload(
                        "watch",
                        operations=operations,
                        total=1500,
                        clients=30,
                        conns=3,
                        keys={"a": {"count": 6, "leases": 2, "value_size": size}},
                    ),
                )
            )

    if needs_etcd(way):
        with Etcd(tmp_path) as etcd:
            check(etcd)
    else:
        check(node)
