"""Decodes a kvnodepb.PublishRequest without allocating memory.

An import compares its files with the store at `revision`, and then publishes the differences at one
new revision, with a commit message. The request's guards make it fail if keys have changed in
between. Each guard names a key or a range, which must still have `count` keys, none of them
modified after `revision`. A guard of a range ignores leased keys, keys that match an excluded
pattern, and with `allow_new` keys that were created later.

A request may have 40 MiB, so its lists are not unpacked into arrays. Each is a count and a position
in the body, from which `next_put` and its siblings decode one item at a time. As in protobuf,
unknown fields are skipped, and the last value of a scalar wins (kv_messages.pyx has all rules).

Invariant: decode_publication checks every item, so reading the lists afterwards cannot fail.
"""

from libc.stdint cimport uint32_t
from libc.string cimport memset

from kvnode._core.bytes.buf cimport kv_rd
from kvnode._core.bytes.protobuf_fields cimport (
    WIRE_DELIMITED,
    WIRE_GROUP_END,
    WIRE_GROUP_START,
    Fields,
    decode_status,
    delimited_number,
    fields_of,
    next_field,
    next_repeated,
    next_slice,
    next_tag,
    read_bool,
    read_bytes,
    read_int,
    skip_field,
)
from kvnode._core.codec.field_numbers cimport (
    FIELD_GUARD_ALLOW_NEW,
    FIELD_GUARD_COUNT,
    FIELD_GUARD_KEY,
    FIELD_GUARD_RANGE_END,
    FIELD_KEY_PATTERN_PARTS,
    FIELD_PUBLISH_DELETES,
    FIELD_PUBLISH_EXCLUDED,
    FIELD_PUBLISH_GUARDS,
    FIELD_PUBLISH_MESSAGE,
    FIELD_PUBLISH_PUTS,
    FIELD_PUBLISH_REVISION,
)
from kvnode._core.codec.kv_messages cimport decode_put
from kvnode._core.codec.stamp_messages cimport check_message
from kvnode._core.shared.codes cimport CODE_OK, CODE_TOO_MANY_OPS, CODE_TOO_MUCH_WORK

from kvnode.base.limits import PUBLISH_FIELDS_MAX


cdef size_t fields_max = PUBLISH_FIELDS_MAX


cdef size_t count_fields(kv_slice body, size_t count, bint is_item) noexcept nogil:
    """Adds the fields to `count`, also those inside items and groups. It stops above fields_max.

    Decoding takes time for each field, and 40 MiB can hold 20 million tiny ones. A malformed field
    moves the reader to its end, so the count stops there, and decoding reports the error.
    """
    cdef kv_rd reader = kv_rd(body.p, body.p + body.n, 0)
    cdef kv_slice item
    cdef uint32_t tag
    while reader.p < reader.end and count <= fields_max:
        tag = next_tag(&reader)
        count += 1
        if (
            not is_item
            and tag & 7 == WIRE_DELIMITED
            and tag >> 3 in (FIELD_PUBLISH_PUTS, FIELD_PUBLISH_GUARDS, FIELD_PUBLISH_EXCLUDED)
        ):
            next_slice(&reader, &item)
            count = count_fields(item, count, is_item=True)
        elif tag & 7 not in (WIRE_GROUP_START, WIRE_GROUP_END):
            # Given the tag of a protobuf group, this would skip all of its fields uncounted.
            skip_field(&reader, tag)
    return count


cdef Code decode_guard(kv_slice body, Guard *out) noexcept nogil:
    cdef Fields fields = fields_of(body.p, body.n)
    memset(out, 0, sizeof(Guard))
    while next_field(&fields):
        read_bytes(&fields, FIELD_GUARD_KEY, &out.key)
        read_bytes(&fields, FIELD_GUARD_RANGE_END, &out.range_end)
        read_int(&fields, FIELD_GUARD_COUNT, &out.count)
        read_bool(&fields, FIELD_GUARD_ALLOW_NEW, &out.allow_new)
    return decode_status(&fields)


cdef Code add_pattern(kv_slice body, Publication *out) noexcept nogil:
    """Adds a pattern, which is a glob cut at its stars: the parts "/a/" and ".x" mean /a/*.x."""
    cdef Fields fields = fields_of(body.p, body.n)
    if out.excluded_n == PATTERNS_MAX:
        return CODE_TOO_MANY_OPS
    cdef KeyPattern *pattern = &out.excluded[out.excluded_n]
    pattern.parts_n = 0
    while next_repeated(&fields, FIELD_KEY_PATTERN_PARTS):
        if pattern.parts_n == PATTERN_PARTS_MAX:
            return CODE_TOO_MANY_OPS
        pattern.parts[pattern.parts_n] = fields.data
        pattern.parts_n += 1
    if pattern.parts_n != 0:  # without parts it matches no key
        out.excluded_n += 1
    return decode_status(&fields)


cdef Code decode_publication(kv_slice body, Publication *out) noexcept nogil:
    cdef Fields fields = fields_of(body.p, body.n)
    cdef PutReq put
    cdef Guard guard
    cdef Code code = CODE_OK
    out.revision = out.excluded_n = out.metadata_bytes_max = 0
    out.message = kv_slice(NULL, 0)
    out.with_metadata = True
    # The items of the lists may be interleaved, so each list starts at the start of the body.
    out.puts = out.deletes = out.guards = EncodedList(body, 0)
    # A field takes at least one byte, so a short body needs no count.
    if body.n > fields_max and count_fields(body, 0, is_item=False) > fields_max:
        return CODE_TOO_MUCH_WORK
    # Puts and guards are decoded only to check them (see the invariant), and are not kept.
    while code == CODE_OK and next_field(&fields):
        if delimited_number(&fields) == FIELD_PUBLISH_PUTS:
            out.puts.count += 1
            code = decode_put(fields.data.p, fields.data.n, &put)
            out.metadata_bytes_max = max(out.metadata_bytes_max, put.metadata.n)
        elif delimited_number(&fields) == FIELD_PUBLISH_DELETES:
            out.deletes.count += 1
        elif delimited_number(&fields) == FIELD_PUBLISH_GUARDS:
            out.guards.count += 1
            code = decode_guard(fields.data, &guard)
        elif delimited_number(&fields) == FIELD_PUBLISH_EXCLUDED:
            code = add_pattern(fields.data, out)
        elif delimited_number(&fields) == FIELD_PUBLISH_MESSAGE:
            out.message = fields.data
            code = check_message(fields.data)
        else:
            read_int(&fields, FIELD_PUBLISH_REVISION, &out.revision)
    return code or decode_status(&fields)


cdef bint next_item(EncodedList *items, uint32_t field, kv_slice *item) noexcept nogil:
    cdef Fields fields = fields_of(items.rest.p, items.rest.n)
    if items.count == 0 or not next_repeated(&fields, field):
        return False
    items[0] = EncodedList(
        kv_slice(fields.reader.p, fields.reader.end - fields.reader.p), items.count - 1
    )
    item[0] = fields.data
    return True


cdef bint next_put(EncodedList *puts, PutReq *out) noexcept nogil:
    """Reads the next put. Returns False at the end of the list."""
    cdef kv_slice item
    return next_item(puts, FIELD_PUBLISH_PUTS, &item) and decode_put(item.p, item.n, out) == CODE_OK


cdef bint next_delete(EncodedList *deletes, kv_slice *key) noexcept nogil:
    """Reads the key of the next delete. Returns False at the end of the list."""
    return next_item(deletes, FIELD_PUBLISH_DELETES, key)


cdef bint next_guard(EncodedList *guards, Guard *out) noexcept nogil:
    """Reads the next guard. Returns False at the end of the list."""
    cdef kv_slice item
    return next_item(guards, FIELD_PUBLISH_GUARDS, &item) and decode_guard(item, out) == CODE_OK
