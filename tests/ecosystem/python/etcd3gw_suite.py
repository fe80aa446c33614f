"""Tests the APIs of etcd3gw, OpenStack's client of the JSON API. Arguments: HOST PORT MEMBER_COUNT.

Its watch parses each HTTP chunk by itself. If that fails, the watch stops without an error.
"""

import sys
import threading
from base64 import b64encode
from itertools import islice

import etcd3gw
from cases import BACKLOG_VALUES, LARGE_VALUE, SECONDS_MAX, case, equal, main, pairs_of, until


def take(watch, count):
    """Returns the keys and values of a watch's next events, and cancels it."""
    events, cancel = watch
    timer = threading.Timer(SECONDS_MAX, cancel)
    timer.start()
    got = [(event["kv"]["key"], event["kv"].get("value")) for event in islice(events, count)]
    timer.cancel()
    cancel()
    equal("events", len(got), count)
    return got


def put_all(c, pairs):
    """Puts the pairs in one transaction, and returns its revision."""
    puts = [{"key": b64encode(k).decode(), "value": b64encode(v).decode()} for k, v in pairs]
    done = c.transaction({"success": [{"request_put": put} for put in puts]})
    return int(done["header"]["revision"])


@case
def put_get_delete(c, p):
    c.put(p + "a", "1")
    [(value, meta)] = c.get(p + "a", metadata=True)
    equal("pair", (meta["key"].decode(), value, meta["version"]), (p + "a", b"1", "1"))
    equal("deleted", [c.delete(p + "a"), c.delete(p + "a")], [True, False])
    equal("gone", c.get(p + "a"), [])


@case
def ranges(c, p):
    pairs = pairs_of(p.encode(), LARGE_VALUE)
    put_all(c, pairs)
    assert [(meta["key"], value) for value, meta in c.get_prefix(p)] == pairs
    _, last = c.get_prefix(p, sort_order="descend", sort_target="key")[0]
    equal("last key", last["key"], pairs[-1][0])
    equal("deleted", (c.delete_prefix(p), c.get_prefix(p)), (True, []))


@case
def compare_and_swap(c, p):
    equal("created", [c.create(p + "a", value) for value in "12"], [True, False])
    equal("replaced", [c.replace(p + "a", "1", value) for value in "34"], [True, False])
    equal("value", c.get(p + "a"), [b"3"])


@case
def watch(c, p):
    key = p.encode() + b"a"
    watching = c.watch(key)
    c.put(key, "1")
    c.delete(key)
    equal("events", take(watching, 2), [(key, b"1"), (key, None)])


@case
def watch_large_revision(c, p):
    watching = c.watch_prefix(p)
    pairs = pairs_of(p.encode(), LARGE_VALUE)
    put_all(c, pairs)
    assert take(watching, len(pairs)) == pairs


@case
def watch_long_backlog(c, p):
    first = min(put_all(c, pairs_of(p.encode(), value)) for value in BACKLOG_VALUES)
    watching = c.watch_prefix(p, start_revision=first)
    put_all(c, pairs_of(p.encode(), b"live"))
    expected = pairs_of(p.encode(), *BACKLOG_VALUES, b"live")
    assert take(watching, len(expected)) == expected


@case
def leases(c, p):
    lease = c.lease(60)
    c.put(p + "a", "1", lease=lease)
    equal("kept alive", lease.refresh(), 60)
    until("attached", lambda: lease.keys() == [p.encode() + b"a"])
    assert 0 < lease.ttl() <= 60
    lease.revoke()
    equal("gone", (c.get(p + "a"), lease.refresh()), ([], -1))


@case
def lease_expires(c, p):
    c.put(p + "a", "1", lease=c.lease(1))
    until("expired", lambda: c.get(p + "a") == [])


@case
def locks(c, p):
    other = c.lock(p, ttl=60)
    with c.lock(p, ttl=60) as lock:
        equal("held", (lock.is_acquired(), lock.refresh(), other.acquire()), (True, 60, False))
    equal("free", (other.acquire(), other.release()), (True, True))


@case
def maintenance(c, p):
    members = c.members()
    equal("members", len(members), int(sys.argv[3]))
    assert c.status()["leader"] in [member["ID"] for member in members]


main(etcd3gw.client(host=sys.argv[1], port=int(sys.argv[2]), timeout=20))
