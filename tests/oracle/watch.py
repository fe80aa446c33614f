"""Reference implementation of server/gateway/watches/watch_hub.pyx, based on the full history.

`WatchChecker` checks each response that one watcher receives. Events must arrive in order, exactly
once and in whole revisions, with none missing up to the header's revision. `owed` returns the
events that are still outstanding.
"""

from dataclasses import dataclass

from kvnode.proto import kv_pb2, rpc_pb2
from tests.oracle.key_index import History, Version


@dataclass(frozen=True)
class WatchSpec:
    """The options of a watch.

    An `end` of b"" selects one key, and b"\\0" all keys from `key` on.
    """

    key: bytes
    end: bytes = b""
    start: int = 0
    prev_kv: bool = False
    noput: bool = False
    nodelete: bool = False
    fragment: bool = False
    progress_notify: bool = False

    def holds(self, key: bytes) -> bool:
        if not self.end:
            return key == self.key
        return key >= self.key and (self.end == b"\0" or key < self.end)

    def wants(self, version: Version) -> bool:
        return not (self.nodelete if version.value is None else self.noput)

    def request(self, watch_id: int = 0) -> rpc_pb2.WatchRequest:
        create = rpc_pb2.WatchCreateRequest(
            key=self.key,
            range_end=self.end,
            start_revision=self.start,
            prev_kv=self.prev_kv,
            fragment=self.fragment,
            progress_notify=self.progress_notify,
            watch_id=watch_id,
        )
        if self.noput:
            create.filters.append(rpc_pb2.WatchCreateRequest.NOPUT)
        if self.nodelete:
            create.filters.append(rpc_pb2.WatchCreateRequest.NODELETE)
        return rpc_pb2.WatchRequest(create_request=create)


def message(key: bytes, version: Version) -> kv_pb2.KeyValue:
    """Returns the KeyValue of an event."""
    if version.value is None:
        return kv_pb2.KeyValue(key=key, mod_revision=version.main)
    return kv_pb2.KeyValue(
        key=key,
        create_revision=version.create,
        mod_revision=version.main,
        version=version.version,
        value=version.value,
        lease=version.lease,
    )


def events(history: History, wish: WatchSpec, first: int) -> list[tuple[bytes, Version]]:
    """Returns the events that match the watch from revision `first` on, in order."""
    found = [
        (key, version)
        for key, versions in history.keys.items()
        if wish.holds(key)
        for version in versions
        if version.main >= first and wish.wants(version)
    ]
    return sorted(found, key=lambda item: (item[1].main, item[1].sub))


class WatchChecker:
    """Checks the responses of one watcher, which must get all events from revision `first` on."""

    def __init__(self, history: History, wish: WatchSpec, first: int) -> None:
        self.history = history
        self.wish = wish
        self.next = (first, 0)
        self.upto = first - 1  # the highest revision known to be fully delivered
        self.part: list[kv_pb2.Event] = []

    def owed(self) -> list[tuple[bytes, Version]]:
        return [
            item
            for item in events(self.history, self.wish, self.next[0])
            if (item[1].main, item[1].sub) >= self.next
        ]

    def on_events(self, response: rpc_pb2.WatchResponse) -> None:
        """Checks a response that contains events."""
        self.part.extend(response.events)
        if response.fragment:
            assert self.wish.fragment
            return
        received, self.part = self.part, []
        owed = self.owed()
        assert len(received) <= len(owed), (received, owed)
        for event, (key, version) in zip(received, owed, strict=False):
            self._equal(event, key, version)
            self.next = (version.main, version.sub + 1)
        assert response.header.revision >= self.next[0]
        self.on_revision(response.header.revision)

    def on_revision(self, revision: int) -> None:
        """Checks the server's claim that all events up to `revision` were sent."""
        assert revision >= self.upto
        missing = [v.main for _, v in self.owed() if v.main <= revision]
        assert not missing, f"the server reported revision {revision}, but {missing} never arrived"
        self.upto = revision

    def on_compacted(self, compact_revision: int) -> None:
        """Checks that a watch canceled by compaction still needed a compacted revision."""
        assert compact_revision > self.upto + 1

    def _equal(self, event: kv_pb2.Event, key: bytes, version: Version) -> None:
        deleted = version.value is None
        assert (event.type == kv_pb2.Event.DELETE) == deleted
        assert event.kv == message(key, version), (event, key, version)
        before = self.history.at(key, version.main - 1)
        if not self.wish.prev_kv or before is None:
            assert not event.HasField("prev_kv")
        elif event.HasField("prev_kv"):
            assert event.prev_kv == message(key, before)
        else:
            assert version.main - 1 < self.history.compacted
