"""Writes a backup archive with times that the caller chooses, without an archiver."""

import io
from collections.abc import Sequence
from itertools import groupby

from kvnode.backup.files.archive import Archive, Backup
from kvnode.backup.files.changes import ChangeFile, store_of, write_changes
from kvnode.client.client import Client
from kvnode.client.reads.snapshot_download import receive
from kvnode.proto import kv_pb2, rpc_pb2


class Recording:
    """A timeline that begins at `time_ms`, with a snapshot of the client's store."""

    def __init__(self, archive: Archive, timeline: str, client: Client, time_ms: int) -> None:
        self.archive, self.timeline, self.client = archive, timeline, client
        self.last = client.range("any").revision
        self.snapshot(time_ms)
        self._store(self.last, [], time_ms)

    def snapshot(self, time_ms: int) -> None:
        """Stores the state of the client's store, which must be at revision `last`."""
        receive(self.client.snapshot(), file := io.BytesIO())
        self.archive.add(
            io.BytesIO(file.getvalue()),
            Backup(
                time_ms // 1000,
                store_of(self.timeline),
                self.last,
                self.last,
                0,
                file.tell(),
                "3.7.0",
                timeline=self.timeline,
                time_ms=time_ms,
                latest_ms=time_ms,
            ),
        )

    def write(self, events: Sequence[kv_pb2.Event], time_ms: int) -> None:
        """Stores the next revisions in one file. All get this time, and the author alice."""
        first, self.last = self.last + 1, events[-1].kv.mod_revision
        self._store(first, events, time_ms)

    def _store(self, first: int, events: Sequence[kv_pb2.Event], time_ms: int) -> None:
        response = rpc_pb2.WatchResponse(events=events)
        stamp = kv_pb2.Stamp(time_ms=time_ms, author="alice", kind=kv_pb2.Stamp.USER)
        for _, revision in groupby(response.events, lambda event: event.kv.mod_revision):
            next(revision).kv.stamp.CopyFrom(stamp)
        file = ChangeFile(self.timeline, first, self.last, time_ms, time_ms, 0)
        write_changes(self.archive, file, response.SerializeToString(), {})

    def catch_up(self, time_ms: int) -> None:
        """Stores what has changed in the client's store since the last file."""
        fields = "key", "create_revision", "mod_revision", "version", "value", "lease"
        self.write(
            [
                kv_pb2.Event(type=event.type, kv={name: getattr(event.kv, name) for name in fields})
                for events in self.client.past_events("", prefix=True, start_revision=self.last + 1)
                for event in events
            ],
            time_ms,
        )
