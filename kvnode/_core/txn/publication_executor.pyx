"""Executes a publication: many puts and deletes at one revision, if the compared keys are the same.

This is the PUBLISH request of docs/reference/protocol.md. It must have passed check_publication.

An import compares its files with the store at some revision, and then publishes the differences.
Nobody may have changed the compared keys in between. A guard states that for a key or a range: it
still has the given number of keys, and none was modified after that revision. For example, an
import has read 3 keys under "app/" at revision 40. Its guard fails if "app/" now has 2 or 4 keys,
or one that was put at revision 41.

The client can exclude keys from the ranges by glob patterns. A pattern arrives as the literal parts
between its stars, so "a/*.tmp" has the parts "a/" and ".tmp".

A guard needs no history. A put leaves a newer mod revision, and a delete lowers the count. No other
key can make up for the deleted one, because it would have a newer mod revision.

Invariants:
1. All checks precede the first write. The keys differ, so no write affects another's check.
2. Ranges of guards don't overlap, so together they are one scan, which the budget does not count.
3. Patterns are charged for the bytes that they examine, and matching stops at the bound.
4. Deletes alone are never refused for lack of space. They lose their commit message instead.
"""

from libc.stdint cimport INT64_MAX, int64_t, uint8_t, uint64_t
from libc.string cimport memchr, memcmp

from kvnode._core.bytes.buf cimport kv_slice
from kvnode._core.codec.kv_messages cimport DeleteReq, PutReq
from kvnode._core.codec.publish_request cimport (
    Guard,
    EncodedList,
    KeyPattern,
    next_delete,
    next_guard,
    next_put,
)
from kvnode._core.mvcc.invariants cimport checks_invariants, invariant
from kvnode._core.mvcc.key_index cimport (
    IndexEntry,
    IndexIter,
    entry_is_live,
    index_get,
    iter_close,
    iter_next,
)
from kvnode._core.mvcc.records cimport exists, must
from kvnode._core.mvcc.stamps cimport hold_message
from kvnode._core.shared.codes cimport (
    CODE_CONFLICT,
    CODE_FUTURE_REV,
    CODE_NO_SPACE,
    CODE_OK,
    CODE_REQUEST_TOO_LARGE,
    CODE_TOO_MUCH_WORK,
)
from kvnode._core.txn.work_budget cimport (
    COST_LOOKUP,
    admit_put,
    charge_fully,
    charge_space,
    charge_work,
    work_limit,
    write_cost,
)
from kvnode._core.txn.writer cimport read_value, write_delete, write_put, writer_scan

from kvnode.base.limits import PUBLISH_BYTES_MAX

# The cost of matching patterns. It is counted in eighths of a unit of the request's work budget
# (work_budget.pyx), because one comparison is so cheap. These are part of the Raft log format.
cdef enum:
    MATCH_COST_PER_UNIT = 8
    MATCH_COST_PATTERN = 1  # comparing its first and last part with a key
    MATCH_COST_SEARCH = 2  # finding a position where another part may start, and comparing it
    BYTES_PER_MATCH_COST = 64

cdef uint64_t bytes_max = PUBLISH_BYTES_MAX


# --- guards ---------------------------------------------------------------------------------------

cdef const uint8_t *find_part(
    const uint8_t *at, const uint8_t *end, kv_slice part, int64_t *match_cost_left
) noexcept nogil:
    """Returns the end of the part's first occurrence, or NULL. Unlike memmem, it knows its cost."""
    cdef const uint8_t *start
    cdef size_t positions
    if part.n == 0:
        # Two stars in a row leave an empty part. It matches anywhere, but is not free.
        match_cost_left[0] -= MATCH_COST_SEARCH
        return at
    while <size_t>(end - at) >= part.n and match_cost_left[0] >= 0:
        positions = end - at - part.n + 1
        start = <const uint8_t *>memchr(at, part.p[0], positions)
        if start != NULL:
            positions = start - at + 1
        match_cost_left[0] -= MATCH_COST_SEARCH + (positions + part.n) // BYTES_PER_MATCH_COST
        if start != NULL and memcmp(start, part.p, part.n) == 0:
            return start + part.n
        at += positions
    return NULL


cdef bint matches(
    const KeyPattern *pattern, kv_slice key, int64_t *match_cost_left
) noexcept nogil:
    """The earliest match of a part leaves most room for the rest, so there is no backtracking."""
    cdef kv_slice first = pattern.parts[0]
    cdef kv_slice last = pattern.parts[pattern.parts_n - 1]
    cdef size_t i
    match_cost_left[0] -= MATCH_COST_PATTERN + min(first.n + last.n, key.n) // BYTES_PER_MATCH_COST
    if pattern.parts_n == 1:
        # The pattern has no star.
        return first.n == key.n and memcmp(key.p, first.p, key.n) == 0
    if key.n < first.n + last.n:
        return False
    # The first part must start the key, and the last must end it. The others lie in between.
    cdef const uint8_t *at = key.p + first.n
    cdef const uint8_t *end = key.p + key.n - last.n
    if memcmp(key.p, first.p, first.n) or memcmp(end, last.p, last.n):
        return False
    for i in range(1, pattern.parts_n - 1):
        at = find_part(at, end, pattern.parts[i], match_cost_left)
        if at == NULL:
            return False
    return True


cdef bint guard_covers(
    const Publication *publication,
    const Guard *guard,
    const IndexIter *index_iter,
    int64_t *match_cost_left,
) noexcept nogil:
    """Returns whether the guard applies to this live key.

    The result is meaningless if *match_cost_left has become negative.
    """
    cdef size_t i
    if guard.range_end.n == 0:
        # The guard of a single key has no exceptions.
        return True
    # A range ignores keys that have a lease or match a pattern. With `allow_new`, it also ignores
    # keys that were created after the compared revision.
    if (
        index_iter.entry.lease
        or (guard.allow_new and <int64_t>index_iter.entry.create > publication.revision)
    ):
        return False
    for i in range(publication.excluded_n):
        if matches(&publication.excluded[i], index_iter.key, match_cost_left):
            return False
    return True


cdef Code check_guard(
    KeyWriter *writer, const Publication *publication, const Guard *guard, int64_t *match_cost_left
) except CODE_RAISED nogil:
    cdef int64_t count = 0
    cdef Code code = CODE_OK
    cdef IndexIter index_iter
    writer_scan(writer, &index_iter, guard.key, guard.range_end)
    while code == CODE_OK and exists(iter_next(&index_iter)):
        if (
            entry_is_live(&index_iter.entry)
            and guard_covers(publication, guard, &index_iter, match_cost_left)
        ):
            count += 1
            if <int64_t>index_iter.entry.mod_main > publication.revision:
                code = CODE_CONFLICT
        # This overrides a conflict, because guard_covers may have stopped matching (invariant 3).
        if match_cost_left[0] < 0:
            code = CODE_TOO_MUCH_WORK
    iter_close(&index_iter)
    if code == CODE_OK and count != guard.count:
        return CODE_CONFLICT
    return code


cdef Code check_guards(
    KeyWriter *writer, Budget *budget, const Publication *publication
) except CODE_RAISED nogil:
    # A work_max of 0 means that the budget has no bound.
    cdef int64_t match_cost_max = (
        work_limit(budget) * MATCH_COST_PER_UNIT if budget.work_max else INT64_MAX
    )
    cdef int64_t match_cost_left = match_cost_max
    cdef EncodedList guards = publication.guards
    cdef Guard guard
    cdef Code code = charge_fully(budget, guards.count * COST_LOOKUP)
    while code == CODE_OK and next_guard(&guards, &guard):
        code = check_guard(writer, publication, &guard, &match_cost_left)
        if checks_invariants:
            invariant(match_cost_left >= 0 or code == CODE_TOO_MUCH_WORK, "publication_executor 3")
    return charge_fully(budget, (match_cost_max - match_cost_left) // MATCH_COST_PER_UNIT) or code


# --- changes --------------------------------------------------------------------------------------

cdef Code check_change(
    KeyWriter *writer,
    const Publication *publication,
    kv_slice key,
    const PutReq *put,
    uint64_t *total_bytes,
) except CODE_RAISED nogil:
    """Checks a put or, if `put` is NULL, a delete. Adds its key and both values to *total_bytes."""
    cdef kv_slice old = kv_slice(NULL, 0)
    cdef IndexEntry entry
    # A publication with revision 0 has compared nothing, so it can't conflict.
    if exists(index_get(writer.txn, key, &entry)) and entry_is_live(&entry):
        if 0 < publication.revision < <int64_t>entry.mod_main:
            return CODE_CONFLICT
        # The index has the value's length plus 1, or 0 if only the record has the length.
        if entry.size_code:
            old.n = entry.size_code - 1
        else:
            read_value(writer, &entry, &old)
    elif put == NULL and publication.revision:
        # The client saw this key, or it would not delete it. So someone else has deleted it since.
        return CODE_CONFLICT
    total_bytes[0] += key.n + old.n
    if put != NULL:
        total_bytes[0] += old.n if put.ignore_value else put.value.n
        total_bytes[0] += put.metadata.n if publication.with_metadata else 0
    return CODE_REQUEST_TOO_LARGE if total_bytes[0] > bytes_max else CODE_OK


cdef Code check_changes(
    KeyWriter *writer, Budget *budget, const Publication *publication
) except CODE_RAISED nogil:
    cdef EncodedList puts = publication.puts
    cdef EncodedList deletes = publication.deletes
    cdef uint64_t total_bytes = 0  # limited by PUBLISH_BYTES_MAX
    # This counts against the quota. Without puts, the commit message is left out (invariant 4).
    cdef uint64_t stored_bytes = publication.message.n if puts.count else 0
    cdef PutReq put
    cdef kv_slice key
    cdef Code code = CODE_OK
    while code == CODE_OK and next_put(&puts, &put):
        code = check_change(writer, publication, put.key, &put, &total_bytes)
        code = code or admit_put(writer, budget, &put, &stored_bytes)
        if publication.with_metadata:
            stored_bytes += put.metadata.n
    while code == CODE_OK and next_delete(&deletes, &key):
        code = check_change(writer, publication, key, put=NULL, total_bytes=&total_bytes)
        code = code or charge_work(budget, write_cost(key.n))
    return code or charge_space(budget, stored_bytes)


cdef bint admit_message(
    KeyWriter *writer, Budget *budget, const Publication *publication
) except -1 nogil:
    """Returns whether to store the commit message.

    With puts, check_changes has charged its space already. For deletes, this charges it if it fits.
    """
    cdef EncodedList deletes = publication.deletes
    cdef kv_slice key
    cdef IndexEntry entry
    if publication.puts.count:
        return True
    # If none of the keys exists, there is no new revision that could have a message.
    while next_delete(&deletes, &key):
        if exists(index_get(writer.txn, key, &entry)) and entry_is_live(&entry):
            return charge_space(budget, publication.message.n) == CODE_OK
    return False


cdef Code publish(
    KeyWriter *writer, Budget *budget, const Publication *publication
) except CODE_RAISED nogil:
    """Executes a publication and returns CODE_OK, or refuses it without writing.

    The caller ends the request (writer_end).
    """
    cdef EncodedList puts = publication.puts
    cdef EncodedList deletes = publication.deletes
    cdef DeleteReq delete = DeleteReq(
        key=kv_slice(NULL, 0), range_end=kv_slice(NULL, 0), prev_kv=False
    )
    cdef PutReq put
    cdef bint sets_metadata
    if publication.revision > writer.revision:
        return CODE_FUTURE_REV
    # A publication without changes needs no write permission, so it gets a smaller budget.
    budget.writeless = puts.count + deletes.count == 0
    cdef Code code = check_guards(writer, budget, publication)
    code = code or check_changes(writer, budget, publication)
    if checks_invariants:
        invariant(writer.sub == 0, "publication_executor 1")
        invariant(code != CODE_NO_SPACE or puts.count != 0, "publication_executor 4")
    if code != CODE_OK:
        return code
    # All checks have passed, so nothing below can refuse the request (invariant 1).
    if publication.message.n and admit_message(writer, budget, publication):
        writer.stamp_source.message = publication.message
    while next_put(&puts, &put):
        sets_metadata = publication.with_metadata and put.metadata.p != NULL
        write_put(writer, &put, header=NULL, out=NULL, sets_metadata=sets_metadata)
    while next_delete(&deletes, &delete.key):
        write_delete(writer, &delete, header=NULL, out=NULL)
    if writer.stamp_source.message.n:
        # The message is stored once, with the number of records that have it (writer.sub). Garbage
        # collection deletes it with the last of them.
        revision = writer.revision + 1
        must(hold_message(writer.txn, revision, publication.message, writer.sub))
    return CODE_OK
