"""Reference implementation of the stores: dictionaries that each transaction copies."""


class OracleTxn:
    """A transaction on copies of the trees, which commit() installs in the store."""

    def __init__(self, store: OracleStore) -> None:
        self.store = store
        self.trees = [dict(tree) for tree in store.trees]

    def get(self, tree: int, key: bytes) -> bytes | None:
        return self.trees[tree].get(key)

    def entries(self, tree: int) -> int:
        return len(self.trees[tree])

    def put(self, tree: int, key: bytes, val: bytes) -> None:
        self.trees[tree][key] = val

    def append(self, tree: int, key: bytes, val: bytes) -> None:
        assert not self.trees[tree] or key > max(self.trees[tree])
        self.trees[tree][key] = val

    def delete(self, tree: int, key: bytes) -> bool:
        return self.trees[tree].pop(key, None) is not None

    def items(self, tree: int) -> list[tuple[bytes, bytes]]:
        return sorted(self.trees[tree].items())

    def commit(self) -> None:
        self.store.trees = self.trees


class OracleStore:
    """Holds the committed trees."""

    def __init__(self, count: int) -> None:
        self.trees: list[dict[bytes, bytes]] = [{} for _ in range(count)]

    def begin_write(self) -> OracleTxn:
        return OracleTxn(self)

    begin_read = begin_write
