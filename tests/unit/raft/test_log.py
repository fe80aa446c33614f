"""What `RaftLog` keeps in memory."""

from __future__ import annotations

import pytest

from kvnode.raft.configuration import Configuration
from kvnode.raft.errors import LogCompactedError
from kvnode.raft.log import RaftLog
from kvnode.raft.types import ENTRY_NORMAL
from tests.unit.raft.memory import MemoryStorage


@pytest.mark.parametrize("compacted", range(1, 7))
def test_a_new_term_forgets_the_terms_that_are_compacted(compacted: int) -> None:
    terms = [0, 1, 1, 2, 3, 3, 4, 5]  # by index
    storage = MemoryStorage(Configuration((1,)))
    log = RaftLog(storage, 0, 0, 0, 0)
    for term in terms[1:-1]:
        log.append_own(term, ENTRY_NORMAL, b"")
    storage.list += log.take_unhanded()
    storage.compact(compacted)
    log.append_own(terms[-1], ENTRY_NORMAL, b"")

    kept = terms.index(terms[compacted])
    assert [log.term(index) for index in range(kept, len(terms))] == terms[kept:]
    with pytest.raises(LogCompactedError):
        log.term(kept - 1)
