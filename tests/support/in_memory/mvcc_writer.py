"""Writes the same history into a store and into the oracle; used by the tests of the read side."""

import struct

from kvnode._core.bytes.crc32c import crc32c
from kvnode._core.storage.store import Store
from kvnode._core.storage.store_txn import WriteTxn
from tests.ext import key_index_probe
from tests.oracle.key_index import History

META, REVS, KEYS, HIST = range(4)
LEASES, LEASE_KEYS = 5, 6


class Writer:
    """Assigns one main revision per `write`, as the state machine does. Blocks are tiny."""

    def __init__(self, store: Store, block_max: int = 4) -> None:
        self.store = store
        self.history = History()
        self.txn: WriteTxn = store.begin_write()
        self.counting = key_index_probe.CounterProbe(self.txn, block_max)
        self.attached: dict[bytes, bytes] = {}

    def write(self, *ops: tuple[bytes, bytes | None] | tuple[bytes, bytes | None, int]) -> int:
        """Puts (key, value[, lease]) and deletes (key, None) in one revision; returns it."""
        main, sub = self.history.revision + 1, 0
        for key, value, *lease in ops:
            ttl = lease[0] if lease else 0
            old = key_index_probe.get(self.txn, key)
            crc = key_index_probe.write(self.txn, main, sub, key, value, ttl)
            version = self.history.write(main, sub, key, value, ttl)
            assert (crc is None) == (version is None)
            if change := (value is not None) - (old is not None and not old[5]):
                self.counting.add(self.txn, key, main, sub, change, old is None)
            self.attach(key, main, sub, ttl)
            sub += crc is not None
        return self.history.revision

    def attach(self, key: bytes, main: int, sub: int, lease: int) -> None:
        """Maintains the lease trees like the state machine, but creates leases on first use."""
        entry = self.attached.pop(key, None)
        if entry is not None:
            self.txn.delete(LEASE_KEYS, entry)
        if lease:
            name = struct.pack(">q", lease)
            value = struct.pack("<B3xqq", 1, 60, 0)
            self.txn.put(LEASES, name, struct.pack("<I", crc32c(name + value)) + value)
            self.attached[key] = name + struct.pack(">QI", main, sub)
            self.txn.put(LEASE_KEYS, self.attached[key], b"")

    def compact(self, revision: int) -> None:
        self.history.compacted = revision

    def free(self, start: int, compacted: int) -> None:
        """Frees the records that `compacted` made obsolete. `start` is the previous compaction."""
        todo = [
            struct.unpack(">QII", key)
            for key, _ in self.txn.items(REVS, struct.pack(">Q", start))
            if int.from_bytes(key[:8], "big") <= compacted
        ]
        keys = {(v.main, v.sub): key for key, each in self.history.keys.items() for v in each}
        removed = [
            keys[main, sub]
            for main, sub, chunk in todo
            if chunk == 0 and key_index_probe.free(self.txn, main, sub, compacted)
        ]
        self.counting.trim(self.txn, removed, compacted)
        self.history.free(compacted)

    def commit(self, freed: int = 0) -> None:
        """Commits the writes together with the metadata that readers need."""
        h = self.history
        self.counting.flush(self.txn)
        self.txn.put(META, b"rev", struct.pack("<Q", h.revision))
        self.txn.put(META, b"compact", struct.pack("<QQQQ", h.compacted, 0, 0, freed))
        self.txn.put(META, b"applied", struct.pack("<QQ", h.revision * 10, 7))
        self.txn.commit()
        self.txn = self.store.begin_write()

    def close(self) -> None:
        self.txn.abort()
