"""Truth, `len`, `for`, `in` and `==` give the expected result or an error, on every public type.

`public_types` searches for the types. A new one fails here until it is in one of the tables.
"""

import asyncio
import copy
import inspect
import operator
import re
import sys
from collections.abc import Callable, Container, Iterable, Iterator, Sized
from enum import Enum
from itertools import product
from typing import Any, get_type_hints

import pytest

import kvnode
from kvnode import pipeline, testing
from kvnode.client import results
from kvnode.client.blocking import _BlockingIterator
from kvnode.client.results import CountResult, RangeResult, Result
from tests.unit.client.filled_mirror import filled_mirror, key_value

CHANGES = {"added": 0, "changed": 0, "deleted": 0}, {"added": 0, "changed": 0, "deleted": 1}
ANSWERS: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "AlarmResult": ({"alarms": []}, {"alarms": ["one"]}),
    "AuthStatusResult": ({"enabled": False}, {"enabled": True}),
    "BatchResult": ({"refused": ["one"]}, {"refused": []}),
    "CountResult": ({"count": 0}, {"count": 1}),
    "DeleteResult": ({"deleted": 0}, {"deleted": 1}),
    "DowngradeInfo": ({"enabled": False}, {"enabled": True}),
    "EndSessionsResult": ({"ended": 0}, {"ended": 1}),
    "History": ({"revisions": []}, {"revisions": ["one"]}),
    "KeepAliveResult": ({"ttl": 0}, {"ttl": 1}),
    "LeasesResult": ({"leases": []}, {"leases": ["one"]}),
    "Plan": ({"summary": pipeline.Summary()}, {"summary": pipeline.Summary(added=1)}),
    "RangeResult": ({"kvs": [], "count": 1}, {"kvs": ["one"]}),  # a filter keeps the count
    "Result": CHANGES,
    "Revision": CHANGES,
    "RolesResult": ({"roles": []}, {"roles": ["one"]}),
    "Summary": CHANGES,
    "TimeToLiveResult": ({"ttl": -1}, {"ttl": 0}),
    "TxnResult": ({"succeeded": False}, {"succeeded": True}),
    "UsersResult": ({"users": []}, {"users": ["one"]}),
}
"""Types that answer a question: the fields of a false one, and of a true one."""
WITHOUT_TRUTH = """
    AsyncElection AsyncLeadership AsyncLease AsyncLock AsyncRegistration Condition Election
    KeyProperty Leadership Lease Lock Operation Registration TxnBatchResult
"""
"""`if` could mean several things, or something that only the server knows."""
ALWAYS_TRUE = """
    Alarm AsyncChanges AsyncClient AsyncTransaction AsyncWatch AuthResult AuthenticateResult Change
    Client CompactResult DefragmentResult DowngradeResult Environment Event Excerpt Exported Files
    GrantResult Node Overwritten Table
    HashKVResult HashResult Header KeyValue LeaseStatus MemberAddResult MemberInfo MemberVersion
    MembersResult MoveLeaderResult Permission Problem PutResult RangePart RecordedPast Refusal
    Response RevisionAtResult RevokeResult RoleResult Size SnapshotPart Stamp StatusResult Store
    StoreIdentity Transaction UpgradeFinishResult UpgradeStatusResult Usage UserResult Validated
    Watch WatchHead WatchResult _BlockingIterator
"""
"""Having one means success: a failure raises an error, or returns None."""
MAPPINGS: dict[str, Callable[[kvnode.AsyncMirror], Any]] = {
    "AsyncMirror": lambda mirror: mirror,
    "Mirror": lambda mirror: bare("Mirror", _source=lambda: mirror),
    "BytesDict": lambda mirror: mirror.copy(),
}
ENDLESS = "Watch", "_BlockingIterator"
PLAIN_VALUES = "1", b"1", 1, True, [], (), {}


def annotations_of(thing: Any) -> Iterator[tuple[Any, str]]:
    """Yields the annotation and the module of all that a function or a class hands out."""
    if isinstance(thing, property):
        yield from annotations_of(thing.fget)
    elif inspect.isfunction(thing):
        yield thing.__annotations__.get("return"), thing.__module__
    elif isinstance(thing, type):
        for base in thing.__mro__:
            for name, annotation in inspect.get_annotations(base).items():
                if not name.startswith("_"):
                    yield annotation, base.__module__
            for name, member in vars(base).items():
                if not name.startswith("_"):
                    yield from annotations_of(member)


def public_types() -> dict[str, type]:
    """Returns the exported classes, all results, and every class that those hand out."""
    waiting = [getattr(module, name) for module in (kvnode, pipeline) for name in module.__all__]
    waiting += [testing.Node, _BlockingIterator, *filter(is_result, vars(results).values())]
    found: dict[str, type] = {}
    while waiting:
        thing = waiting.pop()
        if thing in found.values():
            continue
        if isinstance(thing, type):
            assert found.setdefault(thing.__name__, thing) is thing
        for annotation, module in annotations_of(thing):
            named = map(vars(sys.modules[module]).get, re.findall(r"\w+", str(annotation)))
            waiting += filter(is_own_class, named)
    return found


def is_result(thing: Any) -> bool:
    return isinstance(thing, type) and Result in thing.__mro__[1:]


def is_own_class(thing: Any) -> bool:
    is_own = isinstance(thing, type) and thing.__module__.startswith("kvnode.")
    return is_own and not getattr(thing, "_is_protocol", False)


TYPES = {
    name: kind
    for name, kind in public_types().items()
    if not issubclass(kind, (Exception, Enum, tuple))  # these behave as everywhere in Python
}


def bare(name: str, **fields: Any) -> Any:
    """Returns an instance that has only these fields."""
    made = TYPES[name].__new__(TYPES[name])
    for field, value in fields.items():
        object.__setattr__(made, field, value)
    return made


def test_every_public_type_is_in_one_table() -> None:
    listed = [*ANSWERS, *WITHOUT_TRUTH.split(), *ALWAYS_TRUE.split(), *MAPPINGS]
    assert set(listed) == set(TYPES)
    assert len(listed) == len(TYPES)


def test_the_hints_of_all_public_functions_resolve() -> None:
    exported = [getattr(module, name) for module in (kvnode, pipeline) for name in module.__all__]
    methods = [kvnode.Client.__init__, kvnode.AsyncClient.__init__]
    methods += [
        member.fget if isinstance(member, property) else member
        for kind in public_types().values()
        for name, member in inspect.getmembers(kind)
        if not name.startswith("_")
    ]
    for function in filter(inspect.isfunction, exported + methods):
        get_type_hints(function)
    assert get_type_hints(kvnode.Client.mirror)["return"] is kvnode.Mirror
    assert get_type_hints(kvnode.AsyncClient.lock)["return"] is kvnode.AsyncLock


def test_truth() -> None:
    for name, (false, true) in ANSWERS.items():
        assert (bool(bare(name, **false)), bool(bare(name, **true))) == (False, True), name
    for name in WITHOUT_TRUTH.split():
        with pytest.raises(TypeError, match=f"{name} is neither true nor false: ."):
            bool(bare(name))
    for name in ALWAYS_TRUE.split():
        assert not hasattr(TYPES[name], "__bool__") and not issubclass(TYPES[name], Sized), name


def test_all_other_types_refuse_len_and_for_and_in() -> None:
    collections = {
        name
        for name, kind in TYPES.items()
        if issubclass(kind, (Sized, Iterable, Container)) or hasattr(kind, "__getitem__")
    }
    encoded = {name for name, kind in TYPES.items() if issubclass(kind, bytes)}
    assert collections - encoded == {*MAPPINGS, *ENDLESS, "RangeResult", "CountResult"}


def test_nothing_searches_an_endless_iterator() -> None:
    for name in ENDLESS:
        with pytest.raises(TypeError, match="no end"):
            operator.contains(bare(name), "a")


def test_what_holds_a_value_is_not_compared_with_one() -> None:
    names = [name for name, kind in TYPES.items() if is_result(kind) or hasattr(kind, "__int__")]
    for name, value, compare in product(names, PLAIN_VALUES, (operator.eq, operator.ne)):
        instance = TYPES[name].decode(b"") if is_result(TYPES[name]) else bare(name)
        assert instance == instance and instance not in (None, object())
        for sides in ((instance, value), (value, instance)):
            with pytest.raises(TypeError, match=f"{name} can't be compared"):
                compare(*sides)


def test_nothing_hands_out_a_plain_dict_or_set_of_bytes() -> None:
    """A str would find nothing in it."""
    for name, kind in TYPES.items():
        for annotation, _ in annotations_of(kind):
            assert not re.search(r"(dict|set|Mapping)\[bytes", str(annotation)), name


def test_a_range_is_its_keys() -> None:
    kvs = [key_value("/ä", "1"), key_value("/b", "")]
    found = RangeResult(header=None, kvs=kvs, more=True, count=5, revision_at=0)
    assert (len(found), list(found)) == (2, kvs)
    assert "/ä" in found and b"/b" in found and kvs[1] in found and "1" not in found
    assert (found[0], found[-1], found[1:], list(reversed(found))) == (*kvs, kvs[1:], kvs[::-1])
    with pytest.raises(IndexError):
        found[2]
    with pytest.raises(TypeError, match="by position"):
        found["/b"]
    counted = CountResult(header=None, kvs=[], more=False, count=5, revision_at=0)
    assert len(counted) == 5
    for mistake in (
        lambda: 1 in found,
        lambda: "/b" in counted,
        lambda: list(counted),
        lambda: counted[0],
    ):
        with pytest.raises(TypeError):
            mistake()


QUESTIONS: list[Callable[[Any, dict[Any, Any]], object]] = [
    lambda own, other: (bool(own), len(own), list(own), list(own.items()), list(own.values())),
    lambda own, other: (own == other, other == own, own != other),
    lambda own, other: [(key in own, own.get(key, 7), key in own and own[key]) for key in other],
    lambda own, other: [value in own.values() for value in other.values()],
    lambda own, other: [item in own.items() for item in other.items()],
    lambda own, other: (dict(own.copy() | other), dict(other | own.copy())),
    lambda own, other: [own.copy().pop(key, 7) for key in other],
    lambda own, other: [
        (combine(view(own), set(view(other))), combine(set(view(other)), view(own)))
        for view in map(operator.methodcaller, ("keys", "items"))
        for combine in operator.attrgetter("eq", "le", "lt", "sub", "and_", "or_", "xor")(operator)
    ],
]
CONTENTS = {}, {"/ä": "ö"}, {"/ä": ""}, {"/ä": "ö", "/b": "2"}


def in_bytes(texts: dict[str, str]) -> dict[bytes, bytes]:
    return {key.encode(): value.encode() for key, value in texts.items()}


@pytest.mark.parametrize("name", MAPPINGS)
def test_a_mapping_answers_text_as_a_dict_answers_bytes(name: str) -> None:
    for own, other, ask in product(CONTENTS, CONTENTS, QUESTIONS):
        mapping = MAPPINGS[name](filled_mirror("/", own))
        expected = ask(in_bytes(own), in_bytes(other))
        assert ask(mapping, other) == ask(mapping, in_bytes(other)) == expected, (own, other)


@pytest.mark.parametrize("name", MAPPINGS)
def test_a_key_without_the_prefix_gets_no_default(name: str) -> None:
    mapping = MAPPINGS[name](filled_mirror("/shop/", {"/shop/port": "1"}))
    lookups = mapping.get, mapping.__contains__, mapping.__getitem__, mapping.copy().pop
    for look_up, key in product(lookups, ("port", b"shop/port", "/shop")):
        with pytest.raises(ValueError, match="including the prefix"):
            look_up(key)
    assert mapping.get("/shop/", 7) == 7
    assert mapping != {"port": "1"} and not mapping.keys() & {"port"}


def test_a_copy_takes_keys_from_elsewhere() -> None:
    shop = filled_mirror("/shop/", {}).copy()
    assert (shop | filled_mirror("/shared/", {})).get("/shared/port", 7) == 7
    shop["port"] = "1"
    assert shop["port"] == b"1"


def test_copies_are_independent() -> None:
    mirror = filled_mirror("/", {"/a": "1"})
    first = mirror.copy()
    for second in (first.copy(), copy.copy(first), copy.deepcopy(first)):
        second["/a"] = "2"
        assert dict(second) == {b"/a": b"2"} and first == mirror


def test_a_mirror_that_was_not_awaited_does_not_look_empty() -> None:
    async def case() -> None:
        async with kvnode.AsyncClient("127.0.0.1:1") as client:
            for ask in QUESTIONS:
                with pytest.raises(kvnode.CallerError, match="not open yet"):
                    ask(client.mirror(), {"/a": "1"})

    asyncio.run(case())
